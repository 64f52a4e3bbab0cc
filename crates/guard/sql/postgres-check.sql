
-- Decide whether there is anything to install. The comment on the function tenure_fence has the
-- installed version. Each change of this script needs a higher one.
do $pack$
declare
  own_version constant int := 3;
  own_schema constant oid := to_regnamespace(quote_ident(current_schema()));
  own_path constant text := pg_catalog.format('search_path=%I, pg_temp', coalesce(current_schema(), ''));
  old_timeout constant text := current_setting('lock_timeout');
  installed_version int;
  has_tables boolean;
  bound_functions name[];
  timeouts text;
begin
perform pg_advisory_xact_lock(7305808868281148777);

select coalesce(substring(obj_description(oid, 'pg_proc') from '^Tenure guards, version (\d+)$')::int, 1)
  into installed_version from pg_proc where oid = to_regproc('tenure_fence');

-- The search path may start with the role's own schema. Do not install the guard tables there
-- again: the copy would lack the stored tokens and idempotency keys.
if to_regclass(quote_ident(current_schema()) || '.tenure_relay') is null then
  if current_setting('search_path') like '"$user"%' and installed_version is not null then
    if installed_version < own_version then
      raise warning 'the Tenure guards in another schema stay at version %, and version % is available',
        installed_version, own_version using hint = 'Set search_path to that schema, and install again.';
    end if;
    return;
  end if;
  installed_version := null;
end if;
if installed_version > own_version then return; end if;

select count(*) = 8 into has_tables from pg_class where relnamespace = own_schema and relname in (
  'tenure_fence', 'tenure_once', 'tenure_idem', 'tenure_outbox', 'tenure_relay',
  'tenure_outbox_due', 'tenure_outbox_job_key', 'tenure_outbox_refused');

-- After restoring a dump of the tables, the functions are missing. After renaming the schema, they
-- still use the old name.
bound_functions := array(select proname from pg_proc where pronamespace = own_schema and own_path = any(proconfig));
if installed_version = own_version and has_tables
  and bound_functions @> '{tenure_fence, tenure_once, tenure_idem, tenure_protect, tenure_reset, tenure_bypass}'
then return; end if;

-- Replacing a function resets its settings, so note the waits that an operator may have changed.
select string_agg(pg_catalog.format('alter function %s set lock_timeout = %L;',
    oid::regprocedure, split_part(setting, '=', 2)), ' ')
  into timeouts from pg_proc, unnest(proconfig) as setting
  where pronamespace = own_schema and proname like 'tenure\_%' and setting like 'lock\_timeout=%';

begin
-- A new index waits for the open transactions of its table, and blocks all later ones meanwhile.
set local lock_timeout = '5s';

if not has_tables then
