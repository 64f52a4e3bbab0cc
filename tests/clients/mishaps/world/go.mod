module tenure.dev/tests/clients/mishaps/world

go 1.27

require tenure v0.0.0

replace tenure => ../../../../clients/go
