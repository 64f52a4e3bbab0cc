create table concert (id bigint primary key, free int, version int);
