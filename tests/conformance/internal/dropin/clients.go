package dropin

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

// authorities sends what grpcio and the Go client 3.5.0 send as :authority.
func authorities(ctx context.Context, s testEnv) error {
	if err := s.member.Start(); err != nil {
		return err
	}
	for _, authority := range []string{"127.0.0.1:2379,127.0.0.1:2479", "#initially=[127.0.0.1:2379;127.0.0.1:2479]", "run%2Fetcd.sock"} {
		connection, err := grpc.NewClient(s.member.Addr(), grpc.WithAuthority(authority), grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return err
		}
		defer connection.Close()
		// Unique metadata on each request evicts :authority from the HPACK table, so it is sent again.
		for number := range 60 {
			tagged := metadata.AppendToOutgoingContext(ctx, "tag", fmt.Sprint(number, strings.Repeat("x", 10*number)))
			if _, err := pb.NewKVClient(connection).Range(tagged, &pb.RangeRequest{Key: []byte("k")}); err != nil {
				return fmt.Errorf("request %d with %s: %w", number, authority, err)
			}
		}
	}
	return nil
}

// gatewayChunks reads a watch as etcd3gw does: every HTTP chunk that is not blank is one JSON message.
func gatewayChunks(ctx context.Context, s testEnv) error {
	if err := s.member.Start(); err != nil {
		return err
	}
	socket, err := net.Dial("tcp", s.member.Addr())
	if err != nil {
		return err
	}
	defer socket.Close()
	_ = socket.SetDeadline(time.Now().Add(time.Minute))
	const body = `{"create_request":{"key":"aw=="}}`
	fmt.Fprintf(socket, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
	reader := bufio.NewReader(socket)
	for line := ""; line != "\r\n"; {
		if line, err = reader.ReadString('\n'); err != nil {
			return err
		}
	}
	return withClient(func(client *clientv3.Client) error {
		for _, size := range []int{49_200, 1, 1_000_000, 0} {
			if chunk, err := nextChunk(reader); err != nil || !json.Valid(chunk) {
				return fmt.Errorf("a chunk of %d bytes is not a JSON message: %v", len(chunk), err)
			}
			if _, err := client.Put(ctx, "k", strings.Repeat("v", size)); err != nil {
				return err
			}
		}
		return nil
	}, s.member.URL())
}

func nextChunk(reader *bufio.Reader) ([]byte, error) {
	for {
		var size int
		if _, err := fmt.Fscanf(reader, "%x\r\n", &size); err != nil {
			return nil, err
		}
		chunk := make([]byte, size+len("\r\n"))
		if _, err := io.ReadFull(reader, chunk); err != nil || strings.TrimSpace(string(chunk)) != "" {
			return chunk, err
		}
	}
}
