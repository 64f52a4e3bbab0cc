set local client_min_messages = warning;

-- The highest token of each resource. Never delete a row: an old holder could write again. To move
-- one to another service: `update tenure_fence set issuer = 'NEW', token = 1, seq = null where
-- resource = 'NAME'`.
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

-- Messages for the relay. It deletes them after sending.
create table if not exists tenure_outbox (
  id bigint generated always as identity primary key,
  -- The key of the job. The id is not used, because ids are reused after a restore.
  dedup_key text collate "C" not null unique default gen_random_uuid(),
  queue text not null check (queue <> ''),
  payload text not null check (octet_length(payload) <= 262144),
  created_at timestamptz not null default clock_timestamp(),
  -- Why it cannot be sent. Set this to null to try again.
  refused text
);

-- The issuer of the Tenure service to which `tenure-relay` sends the outbox. All tables are empty
-- after the installation, so that a dump of data can be loaded.
create table if not exists tenure_relay (
  id int primary key check (id = 1),
  issuer text not null
);
