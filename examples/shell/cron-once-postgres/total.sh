# Writes two reports, a careless one and a guarded one. It calls the fence before it reads, so that
# no earlier run can change the data. `psql -c` runs its statements in one transaction.
fence="select tenure_fence('report', $TENURE_ONCE_TOKEN)"
psql -qAtc "$fence" > /dev/null || exit
total=$(psql -qAtc 'select sum(cents) from sale')
echo "machine $machine counts $total" >> total.log
while [ -e "frozen-$machine" ]; do sleep 0.1; done
psql -qc "update report set total = $total where name = 'careless'"
psql -qAtc "$fence; update report set total = $total where name = 'guarded'" \
  >> total.log 2>&1
