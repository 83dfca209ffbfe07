module booking

go 1.27.0

require ferrite v0.0.0

replace ferrite => ../../bindings/go
