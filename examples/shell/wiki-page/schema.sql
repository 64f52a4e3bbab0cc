create table page (name text, version int, body text);
