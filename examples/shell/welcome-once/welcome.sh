# `tenure_once` is true only the first time. The key, the credit and the mail commit together.
read -r customer
psql -qAt -v ON_ERROR_STOP=1 -v customer="$customer" <<'SQL' >> out.log || exit
begin;
select tenure_once('welcome/' || :'customer') as is_new \gset
\if :is_new
  insert into credit values (:'customer', 500);
  insert into tenure_outbox (queue, payload)
    values ('mails', 'Welcome, ' || :'customer');
\endif
commit;
\echo :customer is new: :is_new
SQL
sleep "${delay:-0}"
