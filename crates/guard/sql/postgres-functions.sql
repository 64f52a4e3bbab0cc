
-- Functions. Each call waits at most 5 s for another transaction. To change that:
-- `alter function tenure_fence set lock_timeout = '30s'`.
--
--   select tenure_fence('reports/nightly', 34);    an error if a higher token has been used
--   select tenure_fence('reports/nightly', 34, seq => 9, issuer => '5f0c...');
--   select tenure_once('welcome/42');              true the first time: do the work
--   select tenure_idem('order-17', 'amount=5');    null the first time, then the stored response
--   with done as (update page set body = 'new', version = 8 where id = 1 and version = 7 returning 1)
--     select tenure_changed(count(*)) from done;   an error if no row was changed
--
--   select tenure_protect('report', 'reports/nightly');   from now on, each write needs that fence
--   select tenure_bypass('reports/nightly');       lets this transaction write without a token
--   select tenure_unprotect('report');             removes the protection
--   select tenure_reset('reports/nightly', 34);    accepts token 34 again, after one of another cluster
--
-- A protected table needs its fence for each row that changes, also through a view or a cascading
-- foreign key, and for `truncate`. Its writers must be able to select from tenure_fence. After you
-- attach a partition, call tenure_protect again, or a `truncate` of that partition passes. Tables
-- that others inherit from cannot be protected, and a later child is not. To load only the data of a
-- dump, use `--disable-triggers`, or remove the protection first.
--
-- Some proxies send each `select` to a replica. A write can call the fence itself:
--   update stock set left_over = 4 where id = 7 and tenure_fence('reports/nightly', 34) = 34;
--
-- Their errors have these states:
--   TN001   stop: the token is stale, or of another issuer
--   TN002   the key was first used for another request
--   TN003   no row was changed: read it again
--   TN004   the table is protected, and this transaction has not passed its fence
--   40001   start over: PostgreSQL reports this under REPEATABLE READ and above
--   55P03   another transaction blocks this one: the message names its session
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
  own constant bigint := pg_current_xact_id()::text::bigint;
  can_skip_locked constant boolean := current_setting('transaction_isolation') = 'read committed';
  seen record;
  distance bigint;
  is_own boolean;
begin
  -- This lock needs no savepoint of its own, but under REPEATABLE READ it may fail.
  if can_skip_locked then
    select f as fence, f.xmin into seen from tenure_fence f where f.resource = $1 for update skip locked;
  else
    select f as fence, f.xmin into seen from tenure_fence f where f.resource = $1;
  end if;

  -- Find out whether this transaction has written the row, as tenure_require_fence does.
  distance := (seen.xmin::text::bigint - own) & 4294967295;
  is_own := distance = 0;
  if distance between 1 and 2147483647 then
    begin
      is_own := pg_xact_status((own + distance)::text::xid8) = 'in progress';
    exception when invalid_parameter_value then
      null;
    end;
  end if;

  if can_skip_locked or is_own then stored := seen.fence; end if;
  if stored.resource is null then
    -- The resource is new, or another transaction has its row: wait for that one.
    begin
      insert into tenure_fence as f (resource, token) values ($1, 0)
      on conflict on constraint tenure_fence_pkey do update set used_at = clock_timestamp() returning f.* into stored;
    exception
      when lock_not_available then
        code := sqlstate;
        -- Some drivers do not print the hint, so the session belongs in the message.
        problem := format('"%s" is in use by another transaction: token %s waited for %s, and %s', $1, $2,
          current_setting('lock_timeout'),
          tenure_blocker('tenure_fence', (select f.xmax from tenure_fence f where f.resource = $1)));
        advice := 'Try again. To end frozen sessions automatically, give the writers an '
          'idle_in_transaction_session_timeout below this wait.';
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
    if problem is null and is_own and $2 = stored.token and $3 is null and ($4 is null or stored.issuer = $4) then
      -- In a `where`, this runs for each row. Each write would leave a version that later calls must pass.
      return $2;
    elsif problem is null then
      update tenure_fence f set token = $2, seq = coalesce($3, case when $2 = f.token then f.seq end),
        issuer = coalesce(f.issuer, $4), used_at = clock_timestamp() where f.resource = $1;
      return $2;
    elsif stored.observe then
      update tenure_fence f set violations = f.violations + 1 where f.resource = $1;
      return coalesce($2, stored.token);
    elsif stored.issuer <> coalesce($4, '') then
      advice := 'Name the issuer of the token. To let another one take over, pass it and its token to tenure_reset.';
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
    message = format('another transaction is doing "%s": this one waited for %s, and %s', $1,
      current_setting('lock_timeout'), tenure_blocker('tenure_once', null));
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
    message = format('another transaction is answering "%s": this one waited for %s, and %s', $1,
      current_setting('lock_timeout'), tenure_blocker('tenure_idem', null));
end $$;

-- The trigger of a protected table. A transaction has passed a fence if it has written the row of
-- that resource in tenure_fence. A commit or a rollback ends that together with the row's lock, so
-- nothing can remain in the session.
--
-- It runs as the writer, so it lends no privileges. Its search path omits the schema of the guards,
-- where another role could create a function that overloads one of PostgreSQL's.
execute pg_catalog.format('create or replace function tenure_require_fence() returns trigger language plpgsql
  set search_path = pg_catalog, pg_temp as %L', replace($$
declare
  own bigint := pg_current_xact_id()::text::bigint;
  distance bigint;
  is_observed boolean;
  has_passed boolean;
  problem text;
begin
  -- A row stores only the low 32 bits of its writer's id.
  select (f.xmin::text::bigint - own) & 4294967295, f.observe into distance, is_observed
    from GUARD_SCHEMA.tenure_fence f where f.resource = tg_argv[0];
  has_passed := distance = 0;

  -- A savepoint writes under a later id. If we see the row of an unfinished writer, it is ours.
  if distance between 1 and 2147483647 then
    begin
      has_passed := pg_xact_status((own + distance)::text::xid8) = 'in progress';
    exception when invalid_parameter_value then
      null; -- The row is so old that its id seems to be in the future.
    end;
  end if;

  -- A statement that changes no row may never have called the fence in its `where`.
  if has_passed is not true and tg_level = 'STATEMENT' and tg_op <> 'TRUNCATE' then
    has_passed := not exists (select from changed_rows);
  end if;

  if has_passed is not true then
    problem := format('table "%s" is protected: run `select tenure_fence(%L, TOKEN)` first, in the same '
      'transaction as the write', tg_table_name, tg_argv[0]);
    if is_observed is not true then
      raise exception using errcode = 'TN004', message = problem,
        hint = format('A fence ends with a commit, with a rollback to an earlier savepoint, and at once under '
          'autocommit. A migration or a person runs `select tenure_bypass(%L)` instead, after `begin`.', tg_argv[0]);
    end if;
    raise warning using errcode = 'TN004', message = problem;
  end if;

  if tg_op = 'DELETE' then return old; end if;
  return new;
end $$, 'GUARD_SCHEMA', quote_ident(current_schema()::text)));

-- In these releases, a statement trigger misses the rows of a `merge` if a `with` clause makes the
-- same kind of change to no row.
create or replace function tenure_needs_row_trigger() returns boolean language sql stable as $$
  select pg_catalog.current_setting('server_version_num')::int between first and last
  from (values (150000, 150015), (160000, 160011), (170000, 170007), (180000, 180001)) as releases (first, last)
  order by 1 desc limit 1
$$;

create or replace function tenure_protect(target regclass, resource text) returns void
language plpgsql set lock_timeout = '5s' as $$
declare
  kind "char" := (select relkind from pg_class where oid = $1);
  part regclass;
  event text;
begin
  if kind is null or kind not in ('r', 'p') or coalesce($2, '') = '' then
    raise exception 'tenure_protect needs a table and a resource, such as tenure_protect(''prices'', ''pricing'')';
  end if;
  if kind = 'r' and exists (select from pg_inherits where inhparent = $1) then
    raise exception 'cannot protect %: other tables inherit from it, and would not inherit the protection', $1;
  end if;
  if exists (select from pg_trigger where tgname = 'tenure_protect'
      and tgrelid in (select $1 union select relid from pg_partition_tree($1))
      and tgargs <> convert_to($2, getdatabaseencoding()) || decode('00', 'hex')) then
    raise exception 'cannot protect %: it has the fence of another resource. Call tenure_unprotect first', $1;
  end if;

  if kind = 'p' or exists (select from pg_inherits where inhrelid = $1) then
    -- PostgreSQL copies a row trigger to all partitions, even to later ones, but no statement trigger.
    -- And a write through a parent fires only the row triggers of its child.
    execute format('create or replace trigger tenure_protect before insert or update or delete on %s
      for each row execute function tenure_require_fence(%L)', $1, $2);
  else
    -- One check for each statement is much cheaper. It comes last, because the fence may be in the `where`.
    foreach event in array '{insert, update, delete}'::text[] loop
      execute format('create or replace trigger tenure_protect_%1$s after %1$s on %2$s
        referencing %3$s table as changed_rows execute function tenure_require_fence(%4$L)',
        event, $1, case event when 'delete' then 'old' else 'new' end, $2);
    end loop;

    -- This never fires. PostgreSQL refuses to give a table with such a trigger a parent, whose writes
    -- would pass by the other three.
    execute format('create or replace trigger tenure_protect after delete on %s referencing old table as changed_rows
      for each row when (false) execute function tenure_require_fence(%L)', $1, $2);

    if tenure_needs_row_trigger() then
      execute format('create or replace trigger tenure_protect_row before insert or update or delete on %s
        for each row execute function tenure_require_fence(%L)', $1, $2);
    elsif exists (select from pg_trigger where tgrelid = $1 and tgname = 'tenure_protect_row') then
      execute format('drop trigger tenure_protect_row on %s', $1);
    end if;
  end if;

  for part in select $1 union select relid from pg_partition_tree($1) loop
    execute format('create or replace trigger tenure_protect_truncate before truncate on %s
      execute function tenure_require_fence(%L)', part, $2);
  end loop;
end $$;

create or replace function tenure_unprotect(target regclass) returns void
language plpgsql set lock_timeout = '5s' set client_min_messages = warning as $$
declare
  part regclass;
begin
  -- The parent comes first, because its row trigger takes the copies with it.
  for part in select $1 union all select relid from pg_partition_tree($1) where level > 0 loop
    execute format('drop trigger if exists tenure_protect on %1$s;
      drop trigger if exists tenure_protect_insert on %1$s; drop trigger if exists tenure_protect_update on %1$s;
      drop trigger if exists tenure_protect_delete on %1$s; drop trigger if exists tenure_protect_row on %1$s;
      drop trigger if exists tenure_protect_truncate on %1$s', part);
  end loop;
end $$;

-- Writes the row of the resource without changing it. So the holder keeps its token, and its next
-- fence waits for this transaction.
create or replace function tenure_bypass(resource text) returns void language plpgsql set lock_timeout = '5s' as $$
begin
  insert into tenure_fence as f (resource, token) values ($1, 0)
  on conflict on constraint tenure_fence_pkey do update set token = f.token;
exception when lock_not_available then
  raise exception using errcode = 'lock_not_available',
    message = format('"%s" is in use by another transaction: this one waited for %s, and %s', $1,
      current_setting('lock_timeout'),
      tenure_blocker('tenure_fence', (select f.xmax from tenure_fence f where f.resource = $1)));
end $$;

-- Makes `token` the highest one. It takes the current holder's token, so that earlier holders stay
-- refused. A resource with an issuer needs the new one, or the old cluster could take it back.
create or replace function tenure_reset(resource text, token bigint, issuer text default null) returns void
language plpgsql set lock_timeout = '5s' as $$
declare
  old_issuer text;
begin
  if $2 is null or $2 < 1 then
    raise exception 'tenure_reset needs the token of the current holder, such as tenure_reset(''pricing'', 34)';
  end if;

  select f.issuer into old_issuer from tenure_fence f where f.resource = $1 for update;
  if not found then
    raise exception 'resource "%" has no fence: `select resource from tenure_fence` lists them', $1;
  elsif old_issuer is not null and $3 is null then
    raise exception 'resource "%" has an issuer: add the new one, or issuer => '''' to accept any again', $1;
  end if;

  -- The trigger allows a lower token only together with another issuer.
  update tenure_fence f set issuer = coalesce($3, '') || '/reset' where f.resource = $1;
  update tenure_fence f set issuer = nullif($3, ''), token = $2, seq = null where f.resource = $1;
end $$;

-- The functions always use the tables in their own schema, not in the search path of the caller.
-- With a schema for each customer, they could otherwise use the fence of another one.
execute pg_catalog.format('alter function tenure_fence set search_path = %1$I, pg_temp;
  alter function tenure_once set search_path = %1$I, pg_temp;
  alter function tenure_idem set search_path = %1$I, pg_temp;
  alter function tenure_protect set search_path = %1$I, pg_temp;
  alter function tenure_reset set search_path = %1$I, pg_temp;
  alter function tenure_bypass set search_path = %1$I, pg_temp', current_schema());

-- Tables that version 2 has protected lack the row trigger.
if installed_version = 2 and tenure_needs_row_trigger() then
  execute coalesce((select string_agg(pg_catalog.format(
      'create or replace trigger tenure_protect_row before insert or update or delete on %s
        for each row execute function tenure_require_fence(%L);', tgrelid::regclass,
      convert_from(substring(tgargs for length(tgargs) - 1), getdatabaseencoding())), ' ')
    from pg_trigger where tgname = 'tenure_protect_update' and tgfoid = to_regproc('tenure_require_fence')), '');
end if;

create or replace function tenure_changed(changed bigint) returns bigint language plpgsql as $$
begin
  if $1 > 0 then return $1; end if;
  raise exception using errcode = 'TN003', message = 'no row was changed: another has changed or deleted it',
    hint = 'Read the row again and repeat the change.';
end $$;

create or replace function tenure_keep() returns trigger language plpgsql as $$
begin
  raise exception 'the highest token of a resource is never deleted, and lowered only for a new issuer'
    using hint = 'After a token of another cluster, call tenure_reset with the token of the current holder.';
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
