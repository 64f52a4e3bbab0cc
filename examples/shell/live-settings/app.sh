# A program that reloads its limits at SIGHUP.
load() { echo "limits are $(cat limits.json)" >> app.log; }
trap load HUP
load
while :; do sleep 1 & wait $!; done
