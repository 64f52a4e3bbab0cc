module tenure.dev/tests/protocols/consul/load

go 1.27

require tenure.dev/tests v0.0.0

replace tenure.dev/tests => ../../..
