# Stands for the program that must run on only one machine.
echo "$1 leads" >> leaders.log
sleep 1000
