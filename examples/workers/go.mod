module workers

go 1.19

require (
	github.com/lib/pq v1.10.7
	github.com/nats-io/nats.go v1.22.1
)
