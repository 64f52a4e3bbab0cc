-- A deferred trigger with this function lets the provider delay or refuse a commit.
create function ask_provider() returns trigger language plpgsql as $$
begin
  create temporary table response (status int) on commit drop;
  execute format('copy response from program %L',
    'curl -so /dev/null -w %{http_code} -d {} ' || tg_argv[0] || '/effect');
  if (select status from response) <> 200 then
    raise 'the database refuses the commit';
  end if;
  return null;
end $$;
