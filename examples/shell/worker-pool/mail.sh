# Sends a mail. A line in `mails.log` stands for it.
echo "$1" >> mails.log
sleep "${delay:-0}"
