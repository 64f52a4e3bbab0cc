# Accepts a version if it has a rate. The best check is the program's own, such as `nginx -t`.
grep -Eq '"rate": [0-9]+' "$1"
