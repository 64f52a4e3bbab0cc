module tenure.dev/tests/consul/load

go 1.26.0
