// Command gofail is etcd 3.6 with gofail's HTTP API, but no failpoints. The robustness suite skips a mixed-version
// cluster unless every member serves that API.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
	_ "go.etcd.io/gofail/runtime"
)

func main() { etcdmain.Main(os.Args) }
