-- Tenure guards for SQLite 3.24 or later, version 2. The statements for versions and for tokens in
-- rows need its JSON functions, which SQLite 3.38 and later always have.
--
-- Install with `tenure guard sql sqlite | sqlite3 FILE`. Installing again adds what is missing.
--
-- Begin with `begin immediate`. A plain `begin` that reads first fails with "database is locked"
-- when another process has written since. `pragma busy_timeout` says for how many milliseconds to
-- wait for others. With `pragma synchronous = full`, a commit survives a power cut in WAL mode too.
--
-- Fence: an error if a higher token, or this operation number under this token, has been used. It
-- rolls back the whole transaction, savepoints too, so that the rightful holder can write at once.
-- Stop there: a write that follows would be a transaction of its own. The shell may continue
-- after an error, even with `-bail`, so let each write of a script check the fence too: see below.
-- [fence]
--  insert into tenure_fence (resource, token, seq, issuer) values ('reports/nightly', 34, null, null)
--  on conflict (resource) do update set token = excluded.token, issuer = coalesce(issuer, excluded.issuer),
--    seq = coalesce(excluded.seq, case when excluded.token = token then seq end)
-- [end]
--
-- A write outside of such a transaction can check the fence itself. It changes no row if token 34
-- is not the highest:
-- [write]
--  update stock set left_over = 4 where id = 7
--    and 34 = (select token from tenure_fence where resource = 'reports/nightly')
-- [end]
--
-- Once: inserts one row the first time, and none if the key exists. Do the work only after one
-- row.
-- [once]
--  insert into tenure_once (idempotency_key) values ('welcome/42') on conflict do nothing
-- [end]
--
-- Idempotent requests: do the work only after one row, and store its response in the same
-- transaction. No row means that there is a response: read it, and compare the request.
-- [idem]
--  insert into tenure_idem (idem_key, request) values ('order-17', 'amount=5') on conflict do nothing
-- [answer]
--  update tenure_idem set answer = 'paid' where idem_key = 'order-17'
-- [replay]
--  select request, answer from tenure_idem where idem_key = 'order-17'
-- [end]
--
-- Versions: an error of the statement if the row has changed since it was read. No changed row
-- means that it was deleted. Roll back after an error: until then no other process can write.
-- [version]
--  update page set body = 'new', version = case when version = 7 then 8
--    else json_extract('{}', 'version ' || version || ' is newer than 7') end where id = 1
-- [end]
--
-- Tokens in the rows themselves, in a column `fence_token bigint` of your table. Roll back after an
-- error here, too. Keep the casts: for SQLite a token that a driver binds as text is higher than
-- each number.
-- [row]
--  update page set body = 'new', fence_token = case
--    when coalesce(fence_token, 0) <= cast(34 as integer) then cast(34 as integer)
--    else json_extract('{}', 'token 34 is stale: token ' || fence_token || ' has written') end where id = 1
-- [end]
--
-- Outbox: `tenure relay` sends the row to the queue after the commit.
-- [outbox]
--  insert into tenure_outbox (queue, payload) values ('mail', 'to=ada')
-- [end]

-- Wait for other programs that are installing too.
pragma busy_timeout = 60000;

-- The highest token of each resource. To move one to another service: `update tenure_fence set
-- issuer = 'NEW', token = 1, seq = null where resource = 'NAME'`.
create table if not exists tenure_fence (
  resource text primary key not null,
  token integer not null check (typeof(token) = 'integer'),
  -- The last operation under this token, if its holder numbers them.
  seq integer,
  -- The service that grants the tokens. Tokens of two services cannot be compared.
  issuer text check (issuer <> ''),
  -- If 1, stale tokens are accepted and counted in `violations`.
  observe integer not null default 0,
  violations integer not null default 0
) without rowid;

-- Runs for each insert, even if it then updates the row. This must roll back the transaction: after
-- an error that only undoes the statement, the database would stay locked, and a program that
-- ignores the error could commit its write.
create trigger if not exists tenure_stale before insert on tenure_fence
when typeof(new.token) <> 'integer' or new.token < 1 or typeof(new.resource) <> 'text'
  or typeof(new.seq) not in ('integer', 'null') or exists (
  select 1 from tenure_fence f where f.resource = new.resource and not (
    coalesce(f.issuer, new.issuer, '') = coalesce(new.issuer, '')
    and (new.token > f.token or new.token = f.token and coalesce(new.seq > f.seq, 1))))
begin
  update tenure_fence set violations = violations + 1 where resource = new.resource and observe;
  select raise(ignore) from tenure_fence where resource = new.resource and observe;
  select case
    when issuer <> coalesce(new.issuer, '') then
      raise(rollback, 'tenure_fence: this resource has tokens of another issuer')
    when new.token < token then
      raise(rollback, 'tenure_fence: this token is stale, a higher one has been used. Stop this work')
    else raise(rollback, 'tenure_fence: this operation came before, under the same token') end
  from tenure_fence where resource = new.resource and typeof(new.token) = 'integer'
    and typeof(new.seq) in ('integer', 'null') and new.token > 0;
  select raise(rollback, 'tenure_fence: a token is a number from 1, and the name of a resource is text');
end;

create trigger if not exists tenure_lowered before update on tenure_fence
when new.token < old.token and new.issuer is old.issuer
begin
  select raise(abort, 'the highest token of a resource is never lowered, except for a new issuer');
end;

create trigger if not exists tenure_deleted before delete on tenure_fence
begin
  select raise(abort, 'the highest token of a resource is never deleted: an old holder could write again');
end;

-- Effects that have happened. Delete a row when its job cannot be repeated any more.
create table if not exists tenure_once (
  idempotency_key text primary key not null,
  done_at text not null default current_timestamp
) without rowid;

-- Requests and their responses.
create table if not exists tenure_idem (
  idem_key text primary key not null,
  request text not null,
  answer text not null default '',
  done_at text not null default current_timestamp
);

-- Jobs for `tenure relay`. It deletes each row after sending it.
create table if not exists tenure_outbox (
  id integer primary key,
  -- Identifies the row. The id cannot, because SQLite reuses the ids of deleted rows.
  row_key text not null unique default (lower(hex(randomblob(16)))) check (typeof(row_key) = 'text' and row_key <> ''),
  queue text not null check (typeof(queue) = 'text' and queue <> ''),
  payload text not null check (length(cast(payload as blob)) <= 262144),
  -- The job's idempotency key. If it is null, the job gets the key of its row.
  job_key text check (typeof(job_key) <> 'blob' and length(cast(job_key as blob)) between 1 and 512),
  -- The job's other options and its trace context, as a JSON object.
  options text check (length(cast(options as blob)) <= 65536),
  -- The row is not sent before this time, in milliseconds since 1970.
  send_at_unix_ms integer not null default (cast((julianday('now') - 2440587.5) * 86400000 + 0.5 as integer)),
  created_at text not null default current_timestamp,
  -- Why it cannot be sent. Set this to null to try again.
  refused text,
  constraint tenure_send_at_must_be_in_milliseconds check (send_at_unix_ms between 100000000000 and 99999999999999)
);
create index if not exists tenure_outbox_due on tenure_outbox (queue, send_at_unix_ms, id) where refused is null;
create index if not exists tenure_outbox_job_key on tenure_outbox (job_key) where job_key is not null;
create index if not exists tenure_outbox_refused on tenure_outbox (id) where refused is not null;

-- Where `tenure relay` sends the outbox: the issuer of a cluster, and any namespace after a `/`.
-- All tables are empty after the installation, so that a dump of data can be loaded.
create table if not exists tenure_relay (
  id integer primary key check (id = 1),
  destination text not null
);

-- Each version that was installed leaves such a view.
create view if not exists tenure_guards_version_2 as select 2 as version;

-- Restore a usual timeout for programs that install this.
pragma busy_timeout = 5000;
