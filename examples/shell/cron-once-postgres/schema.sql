create table sale (cents int);
insert into sale values (100);
create table report (name text, total int);
