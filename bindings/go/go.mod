module ferrite

go 1.24.0
