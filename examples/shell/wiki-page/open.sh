# Reads the page and its version into a draft.
psql -Atc "select version, body from page where name = 'home'" > "$1.draft"
