
execute coalesce(timeouts, '');
execute pg_catalog.format('comment on function tenure_fence is %L', 'Tenure guards, version ' || own_version);
perform set_config('lock_timeout', old_timeout, true);

-- Programs install at every start, even on a standby, or under a role that only uses the guards.
exception when insufficient_privilege or read_only_sql_transaction then
  if not bound_functions @> '{tenure_fence, tenure_once, tenure_idem}' then raise; end if;
  raise warning 'the Tenure guards stay at version %, because role % cannot install version %: %',
    installed_version, current_user, own_version, sqlerrm using hint = 'Install them as their owner.';
end;
end $pack$;
