module ferrite

go 1.27.0
