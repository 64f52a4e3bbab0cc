# Adds a sentence and saves the draft. `tenure_changed` fails if no row was changed.
IFS='|' read -r version body < "$1.draft"
psql -qAt -v ON_ERROR_STOP=1 -v version="$version" \
  -v body="$body $1 was here." <<'SQL'
with done as (
  update page set version = version + 1, body = :'body'
  where name = 'home'
  and version = :version
  returning 1)
select tenure_changed(count(*)) from done;
SQL
