package twin

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

const connectTimeout = time.Minute

// remote is a running driver process. Package driver describes the protocol.
type remote struct {
	process *exec.Cmd
	ended   chan struct{}

	inputMutex sync.Mutex
	input      io.Writer

	mutex    sync.Mutex
	handlers []replyHandler
}

// A replyHandler gets each reply to one command. It must not block.
type replyHandler func(number int64, err error)

// startRemote returns once the driver has connected. Its error output goes to the file at logPath.
func startRemote(ctx context.Context, command, environment []string, logPath string) (*remote, error) {
	log, err := os.Create(logPath)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	r := &remote{process: exec.Command(command[0], command[1:]...), ended: make(chan struct{})}
	r.process.Env, r.process.Stderr = environment, log
	r.process.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	input, inputErr := r.process.StdinPipe()
	output, outputErr := r.process.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, r.process.Start()); err != nil {
		return nil, err
	}
	connected := make(chan struct{})
	r.input, r.handlers = input, []replyHandler{func(int64, error) { close(connected) }}
	go r.readReplies(output)
	select {
	case <-connected:
		return r, nil
	case <-r.ended:
	case <-ctx.Done():
	case <-time.After(connectTimeout):
	}
	r.kill()
	text, _ := os.ReadFile(logPath)
	return nil, fmt.Errorf("a driver did not connect: %s\n%s", command, text)
}

func (r *remote) readReplies(output io.Reader) {
	defer close(r.ended)
	for lines := bufio.NewScanner(output); lines.Scan(); {
		idText, reply, _ := strings.Cut(lines.Text(), " ")
		outcome, text, _ := strings.Cut(reply, " ")
		id, err := strconv.Atoi(idText)
		if err != nil {
			continue // a library may print warnings
		}
		r.mutex.Lock()
		handler := r.handlers[id]
		r.mutex.Unlock()
		if outcome == "ok" {
			handler(strconv.ParseInt(text, 10, 64))
		} else {
			handler(0, errors.New(text))
		}
	}
}

// send blocks while the driver is too busy to read its input. A command that a dead driver misses gets no reply.
func (r *remote) send(operation, key string, number int, handler replyHandler) {
	r.mutex.Lock()
	id := len(r.handlers)
	r.handlers = append(r.handlers, handler)
	r.mutex.Unlock()
	r.inputMutex.Lock()
	defer r.inputMutex.Unlock()
	_, _ = fmt.Fprintln(r.input, id, operation, key, number)
}

func (r *remote) kill() {
	_ = syscall.Kill(-r.process.Process.Pid, syscall.SIGKILL)
	<-r.ended
	_ = r.process.Wait()
}
