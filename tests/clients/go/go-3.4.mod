module client

go 1.21

// The commit of 3.4.13, as Kubernetes 1.21 pins it: the module path of 3.4 does not allow its tag.
require (
	go.etcd.io/etcd v0.5.0-alpha.5.0.20200910180754-dd1b699fc489
	google.golang.org/grpc v1.27.1
)
