-- Install Tenure's guards first: `tenure guard sql postgres | psql "$DATABASE_URL"`.

-- Amounts are in cents. The version counts the edits of a product, and a new margin is not one.
create table products (
  name text primary key,
  cost bigint not null,
  price bigint not null,
  version bigint not null default 1
);

-- One row: the margin that the prices have, and the version of the setting that it comes from.
create table margin (
  percent int not null,
  version bigint not null
);

create function price_of(cost bigint, percent int) returns bigint language sql immutable
  return round(cost * (100 + percent) / 100.0);

insert into margin values (10, 0);
insert into products (name, cost, price)
  select name, cost, price_of(cost, percent)
  from margin, (values ('chair', 4000), ('desk', 12000), ('lamp', 1500)) as samples (name, cost);

select tenure_protect('products', 'pricing'), tenure_protect('margin', 'pricing');
