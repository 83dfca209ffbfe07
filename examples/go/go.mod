module booking

go 1.24

require ferrite v0.0.0

replace ferrite => ../../bindings/go
