-- A deferred trigger with this function lets the provider delay, refuse or spoil a commit.
create function ask_provider() returns trigger language plpgsql as $$
begin
  create temporary table response (status int) on commit drop;
  execute format('copy response from program %L',
    'curl -so /dev/null -w %{http_code} -X POST ' || tg_argv[0] || '/effect');
  case (select status from response)
    when 200 then null;
    -- Commit, and then wait for a standby that does not exist, until the driver disconnects.
    when 500 then set local synchronous_commit = on;
    else raise 'the database refuses the commit';
  end case;
  return null;
end $$;
