-- Tenure guards for MySQL 8.0.16 or later and MariaDB 10.4 or later, version 2.
--
-- Install with `tenure guard sql mysql | mysql DATABASE`. Installing again adds what is missing.
--
-- Without procedures, these statements do the work. Put them in the transaction that they protect.
-- Names, tokens and payloads may be parameters.
--
-- Begin such a transaction with `set transaction isolation level read committed; start
-- transaction;` or make the fence its first statement. Otherwise, with the default REPEATABLE READ,
-- reads after the fence still return the older data from before it.
--
-- Fence: an error ("Subquery returns more than 1 row") if a higher token, or this operation number
-- under this token, has been used. Roll back after an error: until then the resource stays locked,
-- and the rightful holder waits. The number of changed rows means nothing.
-- [fence]
--  insert into tenure_fence (resource, token, seq, issuer) values ('reports/nightly', 34, null, null)
--  on duplicate key update
--    uses = if(coalesce(issuer, values(issuer), '') = coalesce(values(issuer), '')
--        and (values(token) > token or values(token) = token and coalesce(values(seq) > seq, true)),
--      uses + 1, (select 1 union all select 2)),
--    seq = coalesce(values(seq), if(values(token) = token, seq, null)),
--    token = values(token),
--    issuer = coalesce(issuer, values(issuer))
-- [end]
--
-- A program that continues after a deadlock, a lock timeout or a new connection has lost the fence.
-- So check it in the write too. It changes no row if token 34 is not the highest:
-- [write]
--  update stock set left_over = 4 where id = 7
--    and 34 = (select token from tenure_fence where resource = 'reports/nightly' for update)
-- [end]
--
-- Once: error 1062 (duplicate entry) means that it has been done. Do the work only without an
-- error.
-- [once]
--  insert into tenure_once (idempotency_key) values ('welcome/42')
-- [end]
--
-- Idempotent requests: do the work only without an error, and store its response in the same
-- transaction. Error 1062 (duplicate entry) means that there is a response: read it, and compare the
-- request.
-- [idem]
--  insert into tenure_idem (idem_key, request, answer) values ('order-17', 'amount=5', '')
-- [answer]
--  update tenure_idem set answer = 'paid' where idem_key = 'order-17'
-- [replay]
--  select request, answer from tenure_idem where idem_key = 'order-17' for update
-- [end]
--
-- Versions: an error of the statement if the row has changed since it was read. No changed row
-- means that it was deleted.
-- [version]
--  update page set body = 'new', version = if(version = 7, 8, (select 1 union all select 2)) where id = 1
-- [end]
--
-- Tokens in the rows themselves, in a column `fence_token bigint` of your table:
-- [row]
--  update page set body = 'new',
--    fence_token = if(coalesce(fence_token, 0) <= 34, 34, (select 1 union all select 2)) where id = 1
-- [end]
--
-- Outbox: `tenure relay` sends the row to the queue after the commit.
-- [outbox]
--  insert into tenure_outbox (queue, payload) values ('mail', 'to=ada')
-- [end]

-- One installation at a time.
do get_lock('tenure_pack', 60);

-- If `sql_mode` is not strict, MySQL and MariaDB truncate values that are too large, and two names
-- could become equal. So each column is a little larger than its check allows, and truncated values
-- are refused.

-- The highest token of each resource. Never delete a row: an old holder could write again. To move
-- one to another service: `update tenure_fence set issuer = 'NEW', token = 1, seq = null where
-- resource = 'NAME'`.
create table if not exists tenure_fence (
  -- Binary: `Order-1`, `order-1` and `order-1 ` are three names.
  resource varbinary(3072) primary key,
  token bigint not null,
  -- The last operation under this token, if its holder numbers them.
  seq bigint,
  -- The service that grants the tokens. Tokens of two services cannot be compared.
  issuer varbinary(64),
  -- If true, stale tokens are accepted and counted in `violations`. Only the procedure supports
  -- this.
  observe boolean not null default false,
  violations bigint not null default 0,
  uses bigint not null default 1,
  constraint tenure_resource_is_too_long check (octet_length(resource) < 3072),
  constraint tenure_token_is_too_large check (token < 9223372036854775807),
  constraint tenure_operation_is_too_large check (seq < 9223372036854775807),
  constraint tenure_issuer_is_empty_or_too_long check (issuer <> '' and octet_length(issuer) < 64)
) engine = InnoDB;

-- Effects that have happened. Delete a row when its job cannot be repeated any more.
create table if not exists tenure_once (
  idempotency_key varbinary(3072) primary key,
  done_at timestamp not null default current_timestamp,
  constraint tenure_key_is_too_long check (octet_length(idempotency_key) < 3072)
) engine = InnoDB;

-- Requests and their responses.
create table if not exists tenure_idem (
  idem_key varbinary(3072) primary key,
  request longtext character set utf8mb4 collate utf8mb4_bin not null,
  answer longtext character set utf8mb4 collate utf8mb4_bin not null,
  done_at timestamp not null default current_timestamp,
  constraint tenure_idem_key_is_too_long check (octet_length(idem_key) < 3072)
) engine = InnoDB;

-- Jobs for `tenure relay`. It deletes each row after sending it.
create table if not exists tenure_outbox (
  id bigint auto_increment primary key,
  -- Identifies the row. The id cannot, because ids are reused after a restore.
  row_key varchar(65) character set ascii collate ascii_bin not null default (uuid()),
  queue varchar(513) character set utf8mb4 collate utf8mb4_bin not null,
  payload longtext character set utf8mb4 collate utf8mb4_bin not null,
  -- The job's idempotency key. If it is null, the job gets the key of its row.
  job_key varchar(513) character set utf8mb4 collate utf8mb4_bin,
  -- The job's other options and its trace context, as a JSON object.
  options mediumtext character set utf8mb4 collate utf8mb4_bin,
  -- The row is not sent before this time, in milliseconds since 1970.
  send_at_unix_ms bigint not null default (timestampdiff(microsecond, '1970-01-01', utc_timestamp(3)) div 1000),
  created_at timestamp not null default current_timestamp,
  -- Why it cannot be sent. Set this to null to try again.
  refused text character set utf8mb4,
  is_refused boolean generated always as (refused is not null) stored,
  constraint tenure_row_key_is_empty_or_too_long check (octet_length(row_key) between 1 and 64),
  constraint tenure_queue_is_empty_or_too_long check (octet_length(queue) between 1 and 512),
  -- Comparisons ignore trailing spaces, so `mail ` would get the rows of `mail`.
  constraint tenure_queue_ends_with_a_space check (right(queue, 1) not like ' '),
  constraint tenure_payload_is_too_large check (octet_length(payload) <= 262144),
  constraint tenure_job_key_is_empty_or_too_long check (octet_length(job_key) between 1 and 512),
  constraint tenure_options_are_too_large check (octet_length(options) <= 65536),
  constraint tenure_send_at_must_be_in_milliseconds check (send_at_unix_ms between 100000000000 and 99999999999999),
  unique key tenure_outbox_row_key (row_key),
  key tenure_outbox_due (is_refused, queue, send_at_unix_ms),
  key tenure_outbox_job_key (job_key)
) engine = InnoDB;

-- Where `tenure relay` sends the outbox: the issuer of a cluster, and any namespace after a `/`.
-- All tables are empty after the installation, so that a dump of data can be loaded.
create table if not exists tenure_relay (
  id int primary key,
  destination text character set utf8mb4 not null
) engine = InnoDB;

do release_lock('tenure_pack');
