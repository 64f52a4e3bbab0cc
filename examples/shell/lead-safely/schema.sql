create table leader (name text, address text);
