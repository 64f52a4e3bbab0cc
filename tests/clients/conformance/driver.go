package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
)

// driver is the process under test: a small program around a client. It reads one call per line,
// runs calls in parallel, and writes one line when a call has ended.
type driver struct {
	cmd   *exec.Cmd
	stdin io.Writer
	done  chan struct{}

	mu      sync.Mutex
	lastID  int
	waiting map[int]chan reply
	words   []string // the last lines of its standard error
	ended   bool
	killed  bool // killed by this program
}

// reply is the result of a call: either OK or Error is set.
type reply struct {
	OK    any `json:"ok"`
	Error any `json:"error"`
}

const wordsMax = 20

func startDriver(client client, endpoints []string) (*driver, error) {
	cmd := exec.Command(client.Command[0], client.Command[1:]...)
	cmd.Dir = client.Directory
	cmd.Env = append(append(os.Environ(), client.Environment...), "TENURE_ENDPOINTS="+strings.Join(endpoints, ","))
	// Some languages start a second process. With its own process group, both are frozen together.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	d := &driver{cmd: cmd, done: make(chan struct{}), waiting: map[int]chan reply{}}
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	stderr, err := cmd.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("the driver does not start: %w", err)
	}
	d.stdin = stdin
	var readers sync.WaitGroup
	readers.Go(func() { d.readReplies(stdout) })
	readers.Go(func() { d.keepWords(stderr) })
	go func() {
		readers.Wait()
		_ = cmd.Wait()
		close(d.done)
	}()
	return d, nil
}

// ready waits until the driver has started, and has read all earlier calls.
func (d *driver) ready() error {
	waiting, err := d.call(map[string]any{"call": "no such call", "args": map[string]any{}})
	if err == nil {
		select {
		case reply, ok := <-waiting:
			if ok && reply.Error != nil {
				return nil
			}
		case <-time.After(launch.Timeout):
		}
	}
	return fmt.Errorf("the driver does not say `unsupported` to a call that does not exist; its last words:\n%s", d.lastWords())
}

func (d *driver) readReplies(stdout io.Reader) {
	lines := bufio.NewScanner(stdout)
	lines.Buffer(nil, 4<<20)
	for lines.Scan() {
		var line struct {
			ID *int `json:"id"`
			reply
		}
		decoder := json.NewDecoder(strings.NewReader(lines.Text()))
		decoder.UseNumber()
		if err := decoder.Decode(&line); err != nil || line.ID == nil {
			d.keep("not a reply: " + lines.Text())
			continue
		}
		d.mu.Lock()
		waiting, known := d.waiting[*line.ID]
		delete(d.waiting, *line.ID)
		d.mu.Unlock()
		if !known {
			d.keep("unexpected reply: " + lines.Text())
			continue
		}
		waiting <- line.reply
	}
	d.mu.Lock()
	d.ended = true
	for _, waiting := range d.waiting {
		close(waiting)
	}
	d.waiting = nil
	d.mu.Unlock()
}

func (d *driver) keepWords(stderr io.Reader) {
	lines := bufio.NewScanner(stderr)
	for lines.Scan() {
		d.keep(lines.Text())
	}
	// Keep reading after a line that is too long for the scanner: otherwise the driver would block.
	_, _ = io.Copy(io.Discard, stderr)
}

func (d *driver) keep(line string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.words = append(d.words, line)
	if len(d.words) > wordsMax {
		d.words = d.words[1:]
	}
}

func (d *driver) lastWords() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return strings.Join(d.words, "\n")
}

// call starts a call. The channel is closed without a reply if the driver ends.
func (d *driver) call(call map[string]any) (<-chan reply, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ended {
		return nil, errors.New("the driver has ended")
	}
	d.lastID++
	call["id"] = d.lastID
	line, err := json.Marshal(call)
	if err != nil {
		return nil, err
	}
	waiting := make(chan reply, 1)
	d.waiting[d.lastID] = waiting
	// A line fits into the pipe's buffer, so a frozen driver does not block this write.
	_, err = d.stdin.Write(append(line, '\n'))
	return waiting, err
}

func (d *driver) signal(signal syscall.Signal) error { return syscall.Kill(-d.cmd.Process.Pid, signal) }

// hasFailed reports whether the driver ended without being killed.
func (d *driver) hasFailed() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.ended && !d.killed
}

func (d *driver) kill() {
	d.mu.Lock()
	d.killed = true
	d.mu.Unlock()

	select {
	case <-d.done: // its id may belong to another process by now
	default:
		_ = d.signal(syscall.SIGKILL)
		<-d.done
	}
}
