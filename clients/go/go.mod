module tenure

go 1.27
