module client

go 1.21

// 3.4.13, pinned by commit as in Kubernetes 1.21, because the 3.4 module path does not allow using the tag.
require (
	go.etcd.io/etcd v0.5.0-alpha.5.0.20200910180754-dd1b699fc489
	google.golang.org/grpc v1.27.1
)
