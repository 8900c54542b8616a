// Package lines runs the same scenario against both servers and compares the transcripts line by line.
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

// OfBoth starts both servers with the setting, calls run on each concurrently, and compares the transcripts.
func OfBoth(binaries pair.Binaries, root string, setting script.Setting, run func(*process.Member) []string, flags ...string) (same int, difference string) {
	p, err := pair.StartIn(binaries, root, setting, flags...)
	if err != nil {
		return 0, err.Error()
	}
	defer p.Remove()
	var transcripts [2][]string
	var wg sync.WaitGroup
	for i, member := range []*process.Member{p.Etcd, p.Detcd} {
		wg.Go(func() { transcripts[i] = run(member) })
	}
	wg.Wait()
	return Compare(transcripts[0], transcripts[1])
}

// Compare counts the matching lines up to the first difference. Later differences would only follow from it.
func Compare(etcd, detcd []string) (same int, difference string) {
	for i := range max(len(etcd), len(detcd)) {
		line := func(lines []string) string {
			if i < len(lines) {
				return lines[i]
			}
			return "end of transcript"
		}
		if line(etcd) != line(detcd) {
			return i, fmt.Sprintf("line %d\n--- etcd\n%s\n--- detcd\n%s", i+1, line(etcd), line(detcd))
		}
	}
	return len(etcd), ""
}

// OneDeadline normalises the message of an exceeded deadline. The Go client has two, because its own timer races with
// the server's stream reset. The status code still distinguishes a deadline from other failures.
func OneDeadline(text string) string {
	return strings.ReplaceAll(text, "stream terminated by RST_STREAM with error code: CANCEL", "context deadline exceeded")
}

// Text formats a response, or err if it is not nil.
func Text(response proto.Message, err error) string {
	if err != nil {
		if st, ok := status.FromError(err); ok {
			return fmt.Sprintf("%v %q", st.Code(), OneDeadline(st.Message()))
		}
		return err.Error()
	}
	if withHeader, ok := response.(interface{ GetHeader() *pb.ResponseHeader }); ok && withHeader.GetHeader() != nil {
		withHeader.GetHeader().RaftTerm = 1 // implementation-specific
	}
	return prototext.Format(response)
}
