# The effect key is the same in all attempts, so a second attempt replaces the first one's report.
echo "report of machine $machine" > "report-$TENURE_KEY"
sleep "${delay:-0}"
