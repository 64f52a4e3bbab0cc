-- The tables of the recipes in this directory.
create table orders (id text primary key);
create table sale (cents int);
create table report (total int);
create table done (job text primary key);
create table credit (customer text, cents int);
create table prices (cents int);
create table invoice (id text primary key, month text, is_paid bool default false);
