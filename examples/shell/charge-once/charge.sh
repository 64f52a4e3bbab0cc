# Charges an order. A line in `charges.log` stands for the charge.
echo "order $1" >> charges.log
sleep "${delay:-0}"
echo "receipt for order $1"
