# Publishes the leader's address twice: carelessly, and after the fence. `psql -c` runs its
# statements in one transaction. If the token is refused, the leader must stop.
echo "$1 is elected" >> lead.log
while [ -e "frozen-$1" ]; do sleep 0.1; done
psql -qc "update leader set address = '$1:5432' where name = 'careless'"
psql -qc "select tenure_fence('leader', $TENURE_TOKEN);
  update leader set address = '$1:5432' where name = 'guarded'" \
  > /dev/null 2>> lead.log || exit
echo "$1 leads" >> lead.log
sleep 1000
