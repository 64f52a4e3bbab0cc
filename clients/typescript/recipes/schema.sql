-- The tables of the recipes in this directory.
create table sale (cents int);
create table report (day text, total int);
create table credit (customer text, cents int);
create table account (email text primary key);
create table prices (cents int);
