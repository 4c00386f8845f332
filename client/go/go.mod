module mainstay

go 1.26
