set local client_min_messages = warning;

-- The highest token of each resource. Never delete a row: an old holder could write again. To move
-- one to another cluster: `update tenure_fence set issuer = 'NEW', token = 1, seq = null where
-- resource = 'NAME'`, or call `tenure_reset`.
create table if not exists tenure_fence (
  -- With "C", the index stays valid when the system updates its sorting rules.
  resource text collate "C" primary key,
  token bigint not null,
  -- The last operation under this token, if its holder numbers them.
  seq bigint,
  -- The service that grants the tokens. Tokens of two services cannot be compared.
  issuer text check (issuer <> ''),
  -- If true, stale tokens are accepted and counted in `violations`.
  observe boolean not null default false,
  violations bigint not null default 0,
  used_at timestamptz not null default clock_timestamp()
);

-- Effects that have happened. Delete a row when its job cannot be repeated any more.
create table if not exists tenure_once (
  idempotency_key text collate "C" primary key,
  done_at timestamptz not null default clock_timestamp()
);

-- Requests and their responses.
create table if not exists tenure_idem (
  idem_key text collate "C" primary key,
  request text not null,
  answer text not null default '',
  done_at timestamptz not null default clock_timestamp()
);

-- Jobs for `tenure relay`. It deletes each row after sending it.
create table if not exists tenure_outbox (
  id bigint generated always as identity primary key,
  -- Identifies the row. The id cannot, because ids are reused after a restore.
  row_key text collate "C" not null unique default gen_random_uuid() check (row_key <> ''),
  queue text collate "C" not null check (octet_length(queue) between 1 and 512),
  payload text not null check (octet_length(payload) <= 262144),
  -- The job's idempotency key. If it is null, the job gets the key of its row.
  job_key text collate "C" check (octet_length(job_key) between 1 and 512),
  -- The job's other options and its trace context, as a JSON object.
  options text check (octet_length(options) <= 65536),
  -- The row is not sent before this time, in milliseconds since 1970.
  send_at_unix_ms bigint not null default floor(extract(epoch from clock_timestamp()) * 1000),
  created_at timestamptz not null default clock_timestamp(),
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
  id int primary key check (id = 1),
  destination text not null
);
