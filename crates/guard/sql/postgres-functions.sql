
-- Functions, version 1. Each call waits at most 5 s for another transaction. To change that:
-- `alter function tenure_fence set lock_timeout = '30s'`.
--
--   select tenure_fence('reports/nightly', 34);    an error if a higher token has been used
--   select tenure_fence('reports/nightly', 34, seq => 9, issuer => '5f0c...');
--   select tenure_once('welcome/42');              true the first time: do the work
--   select tenure_idem('order-17', 'amount=5');    null the first time, then the stored response
--   with done as (update page set body = 'new', version = 8 where id = 1 and version = 7 returning 1)
--     select tenure_changed(count(*)) from done;   an error if no row was changed
--
-- Some proxies send each `select` to a replica. A write can call the fence itself:
--   update stock set left_over = 4 where id = 7 and tenure_fence('reports/nightly', 34) = 34;
--
-- Their errors have these states:
--   TN001   stop: the token is stale, or of another issuer
--   TN002   the key was first used for another request
--   TN003   no row was changed: read it again
--   40001   start over: PostgreSQL reports this under REPEATABLE READ and above
--   55P03   another transaction blocks this one: the hint names its session
--
-- A rollback to a savepoint would undo the refusal of a fence, and the write of a stale worker
-- would land. So a fence that does not pass inside a savepoint also ends the session. It does not
-- if a function of your own calls the fence, because that may handle the exception.

-- The session that keeps a row of `busy` locked.
create or replace function tenure_blocker(busy regclass, holder xid) returns text language sql as $$
  select coalesce((
    -- A role without pg_read_all_stats sees neither state nor time.
    select format('session %s (%s) has been using it%s. End it with pg_terminate_backend(%s)', a.pid,
      concat_ws(', ', coalesce(nullif(a.application_name, ''), a.usename), a.state),
      ' since ' || a.xact_start::timestamptz(0), a.pid)
    from pg_locks l join pg_stat_activity a using (pid)
    where l.granted and a.pid <> pg_backend_pid()
      and (l.transactionid = holder or l.relation = busy and l.mode = 'RowExclusiveLock')
    order by l.transactionid = holder desc nulls last, a.xact_start limit 1), (
    select format('a prepared transaction has been using it since %s. End it with: rollback prepared %L',
      p.prepared::timestamptz(0), p.gid)
    from pg_prepared_xacts p join pg_locks own on own.transactionid = p.transaction
      join pg_locks l using (virtualtransaction)
    where l.pid is null and l.relation = busy and l.mode = 'RowExclusiveLock'
    order by p.transaction = holder desc nulls last, p.prepared limit 1), 'its transaction has just ended')
$$;

create or replace function tenure_fence(resource text, token bigint, seq bigint default null, issuer text default null)
returns bigint language plpgsql set lock_timeout = '5s' as $$
declare
  stored tenure_fence%rowtype;
  code text := 'TN001';
  problem text;
  advice text := 'Stop this work. If it is still needed, take the lock again and begin anew with the new token.';
  writer xid;
  callers text;
begin
  -- This needs no savepoint of its own, but under REPEATABLE READ it may fail.
  if current_setting('transaction_isolation') = 'read committed' then
    select * into stored from tenure_fence f where f.resource = $1 for update skip locked;
  end if;
  if stored.resource is null then
    -- The resource is new, or another transaction has its row: wait for that one.
    begin
      insert into tenure_fence as f (resource, token) values ($1, 0)
      on conflict on constraint tenure_fence_pkey do update set used_at = clock_timestamp() returning f.* into stored;
    exception
      when lock_not_available then
        code := sqlstate;
        problem := format('"%s" is in use by another transaction: token %s waited for %s', $1, $2,
          current_setting('lock_timeout'));
        advice := tenure_blocker('tenure_fence', (select f.xmax from tenure_fence f where f.resource = $1)) || '.';
      when serialization_failure or deadlock_detected then
        code := sqlstate;
        problem := sqlerrm;
        advice := 'Start over: roll back, and repeat the whole transaction.';
    end;
  end if;
  if problem is null then
    problem := case
      when stored.issuer <> coalesce($4, '') then
        format('tokens for "%s" come from issuer %s, not from %s', $1, stored.issuer,
          coalesce($4, 'one without a name'))
      when $2 is null or $2 < 1 then format('"%s" needs a token', $1)
      when $2 < stored.token then
        format('token %s for "%s" is stale: token %s has been used', $2, $1, stored.token)
      when $2 = stored.token and $3 <= stored.seq then
        format('operation %s under token %s for "%s" came before: the last one is %s', $3, $2, $1, stored.seq)
    end;
    if problem is null then
      update tenure_fence f set token = $2, seq = coalesce($3, case when $2 = f.token then f.seq end),
        issuer = coalesce(f.issuer, $4), used_at = clock_timestamp() where f.resource = $1;
      return $2;
    elsif stored.observe then
      update tenure_fence f set violations = f.violations + 1 where f.resource = $1;
      return coalesce($2, stored.token);
    elsif stored.issuer <> coalesce($4, '') then
      advice := 'Name the issuer of the token. To let another one take over, update the row of the resource in '
        'tenure_fence.';
    end if;
  end if;
  -- Inside a savepoint, rows are written under an id of its own. The error takes this row back.
  insert into tenure_fence (resource, token) values ('tenure/refused/' || pg_backend_pid(), 1)
    returning xmin into writer;
  get diagnostics callers = pg_context;
  -- The session ends after it has sent this error. A role that was set may not end it.
  raise exception using errcode = code, message = problem, hint = advice || case
    when writer <> pg_current_xact_id()::xid and callers !~ '\n' and pg_has_role(session_user, 'usage')
      and pg_terminate_backend(pg_backend_pid())
    then ' This session ends, because a rollback to the savepoint would undo the refusal.' else '' end;
end $$;

create or replace function tenure_once(idempotency_key text)
returns boolean language plpgsql set lock_timeout = '5s' as $$
begin
  insert into tenure_once (idempotency_key) values ($1) on conflict do nothing;
  return found;
exception when lock_not_available then
  raise exception using errcode = 'lock_not_available',
    message = format('another transaction is doing "%s": this one waited for %s', $1, current_setting('lock_timeout')),
    hint = tenure_blocker('tenure_once', null);
end $$;

create or replace function tenure_idem(idem_key text, request text) returns text
language plpgsql set lock_timeout = '5s' as $$
declare
  stored tenure_idem%rowtype;
begin
  loop
    insert into tenure_idem (idem_key, request) values ($1, $2) on conflict do nothing;
    if found then return null; end if;
    select * into stored from tenure_idem i where i.idem_key = $1;
    -- Another may have deleted it in between. Then the key is new again.
    exit when found;
  end loop;
  if stored.request <> $2 then
    raise exception using errcode = 'TN002', message = format('key "%s" was first used for another request', $1),
      hint = 'Use a new key for a new request.';
  end if;
  return stored.answer;
exception when lock_not_available then
  raise exception using errcode = 'lock_not_available',
    message = format('another transaction is answering "%s": this one waited for %s', $1,
      current_setting('lock_timeout')),
    hint = tenure_blocker('tenure_idem', null);
end $$;

-- The functions always use the tables in their own schema, not in the search path of the caller.
-- With a schema for each customer, they could otherwise use the fence of another one.
execute format('alter function tenure_fence set search_path = %1$I, pg_temp;
  alter function tenure_once set search_path = %1$I, pg_temp;
  alter function tenure_idem set search_path = %1$I, pg_temp', current_schema());

create or replace function tenure_changed(changed bigint) returns bigint language plpgsql as $$
begin
  if $1 > 0 then return $1; end if;
  raise exception using errcode = 'TN003', message = 'no row was changed: another has changed or deleted it',
    hint = 'Read the row again and repeat the change.';
end $$;

create or replace function tenure_keep() returns trigger language plpgsql as $$
begin
  raise exception 'the highest token of a resource is never deleted, and lowered only for a new issuer';
end $$;
-- Creating a trigger takes a lock that waits for all open transactions with a fence, and blocks all
-- later ones. So do not create it again.
if not exists (select from pg_trigger where tgrelid = 'tenure_fence'::regclass and tgname = 'tenure_deleted') then
  create trigger tenure_lowered before update on tenure_fence for each row
    when (new.token < old.token and new.issuer is not distinct from old.issuer) execute function tenure_keep();
  create trigger tenure_deleted before delete or truncate on tenure_fence execute function tenure_keep();
end if;

-- Check that a stale token is really refused.
begin
  perform tenure_fence('tenure/trial', 2);
  perform tenure_fence('tenure/trial', 1);
  raise exception 'this database lets a stale token pass: the guards were not installed';
exception when sqlstate 'TN001' then null;
end;
