-- What the test under faults adds to its database: a record of all writes, and gates at which it
-- can hold a transaction. The replicas run unchanged.

create table writes (
  id bigint generated always as identity,
  token bigint not null,
  name text not null,
  cost bigint not null,
  price bigint not null,
  version bigint not null,
  percent int not null,
  margin_version bigint not null
);

-- A transaction with this token waits at this place for as long as the row exists.
create table gates (place text, token bigint);

create function wait_at_gate(place text, token bigint) returns boolean language plpgsql as $$
declare
  has_waited boolean := false;
begin
  while exists (select from gates g where g.place = $1 and g.token = $2) loop
    has_waited := true;
    perform pg_sleep(0.02);
  end loop;
  return has_waited;
end $$;

-- The self-check replaces real_fence with a function that does nothing.
alter function tenure_fence rename to real_fence;

create function tenure_fence(resource text, token bigint) returns bigint language plpgsql as $$
begin
  -- This gate stands for a freeze before `begin`, from which no timeout of the database protects.
  if wait_at_gate('before the fence', token) then
    set local idle_in_transaction_session_timeout = 0;
  end if;

  perform set_config('chaos.token', token::text, true);
  return real_fence(resource, token);
end $$;

create function record_write() returns trigger language plpgsql as $$
declare
  own_token bigint := current_setting('chaos.token');
begin
  insert into writes (token, name, cost, price, version, percent, margin_version)
    select own_token, new.name, new.cost, new.price, new.version, percent, version from margin;

  if new.name = 'lamp' then
    perform wait_at_gate('after the write', own_token);
  end if;
  return null;
end $$;

create trigger record_write after update on products for each row execute function record_write();
