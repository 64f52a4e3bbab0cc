module tenure.dev/tests/clients/mishaps/stripe

go 1.27

require github.com/stripe/stripe-go/v85 v85.2.0

require tenure v0.0.0 // indirect

replace tenure => ../../../../../clients/go

tool tenure/recipes/checkout
