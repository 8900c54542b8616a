// Package lines has both servers do the same, and compares what was written down of it line by line.
package lines

import (
	"fmt"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/script"
)

// OfBoth starts both servers in a setting and compares what is written of each, at the same time.
func OfBoth(binaries pair.Binaries, root string, setting script.Setting, write func(*process.Member) []string, flags ...string) (same int, difference string) {
	p, err := pair.StartIn(binaries, root, setting, flags...)
	if err != nil {
		return 0, err.Error()
	}
	defer p.Remove()
	var written [2][]string
	var both sync.WaitGroup
	for i, member := range []*process.Member{p.Etcd, p.Detcd} {
		both.Go(func() { written[i] = write(member) })
	}
	both.Wait()
	return Compare(written[0], written[1])
}

// Compare counts the lines up to the first one that differs: what follows would be its echo.
func Compare(theirs, ours []string) (same int, difference string) {
	for i := range max(len(theirs), len(ours)) {
		line := func(lines []string) string {
			if i < len(lines) {
				return lines[i]
			}
			return "nothing more"
		}
		if line(theirs) != line(ours) {
			return i, fmt.Sprintf("line %d\n--- etcd\n%s\n--- detcd\n%s", i+1, line(theirs), line(ours))
		}
	}
	return len(theirs), ""
}

// OneDeadline has one text for a deadline that is over. Go's client has two: its own timer and the server's word race each other. The code tells a deadline from other ends.
func OneDeadline(text string) string {
	return strings.ReplaceAll(text, "stream terminated by RST_STREAM with error code: CANCEL", "context deadline exceeded")
}

// Text is an answer, or the error instead.
func Text(answer proto.Message, err error) string {
	if err != nil {
		if answered, is := status.FromError(err); is {
			return fmt.Sprintf("%v %q", answered.Code(), OneDeadline(answered.Message()))
		}
		return err.Error()
	}
	if begun, has := answer.(interface{ GetHeader() *pb.ResponseHeader }); has && begun.GetHeader() != nil {
		begun.GetHeader().RaftTerm = 1 // a server's own affair
	}
	return prototext.Format(answer)
}
