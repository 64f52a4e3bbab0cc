-- The tables of the recipes in this directory.
create table report (day text, sold int);
create table orders (id text primary key);
create table prices (cents int);
