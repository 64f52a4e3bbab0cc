package main

import (
	"context"
	"errors"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"tenure"
)

// campaign is a call of RunAsLeader that a scenario has started.
type campaign struct {
	stop  context.CancelFunc
	ended chan struct{}
	err   error // set when ended is closed

	mu     sync.Mutex
	terms  []term
	stuck  int
	finish chan line // receives the `campaign.finish` for the newest term
	result any
	ctx    context.Context // of the newest term
}

type term struct {
	Token   uint64 `json:"token"`
	Told    bool   `json:"told"`
	Running bool   `json:"running"`
}

func startCampaign(client *tenure.Client, l line) *campaign {
	ctx, stop := context.WithCancel(context.Background())
	c := &campaign{stop: stop, ended: make(chan struct{})}
	work := func(ctx context.Context, leader *tenure.Lock) error { return c.work(ctx, client, leader, l) }
	count := func(*tenure.Lock) { c.update(func() { c.stuck++ }) }

	go func() {
		defer close(c.ended)
		c.err = client.RunAsLeader(ctx, l.Args.Name, work,
			tenure.Value(text(l.Args.Value)), tenure.TTL(l.Args.TTL.duration()), tenure.OnStuck(count),
			tenure.Priority(l.Args.Priority), tenure.LockDelay(l.Args.LockDelay.duration()))
	}()
	return c
}

func (c *campaign) update(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
}

func (c *campaign) context() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ctx
}

func (c *campaign) work(ctx context.Context, client *tenure.Client, leader *tenure.Lock, l line) error {
	var index int
	finish := make(chan line, 1)
	c.update(func() {
		index, c.finish, c.result, c.ctx = len(c.terms), finish, nil, ctx
		c.terms = append(c.terms, term{Token: leader.Token(), Running: true})
	})
	defer c.update(func() { c.terms[index].Running = false })

	var writes <-chan time.Time
	if l.Args.Writes != "" {
		writes = time.Tick(100 * time.Millisecond)
	}

	for told := ctx.Done(); ; {
		select {
		case <-writes:
			client.Put(ctx, l.Args.Writes, strconv.FormatUint(leader.Token(), 10))
		case <-told:
			told = nil
			c.update(func() { c.terms[index].Told = true })
			if !l.Args.Lingers {
				return ctx.Err()
			}
		case order := <-finish:
			if len(order.Args.Put) > 0 {
				if err := putBriefly(ctx, client, order.Args.Put[0].Key); err != nil {
					return workError{err}
				}
				continue
			}
			if order.Args.Error != "" {
				return workError{errors.New(order.Args.Error)}
			}
			if ctx.Err() == nil {
				c.update(func() { c.result = order.Args.Result })
			}
			return nil
		}
	}
}

func putBriefly(ctx context.Context, client *tenure.Client, key string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err := client.Put(ctx, key, "x")
	return err
}

func (c *campaign) call(l line) (response, error) {
	if l.Call == "campaign.wait" {
		<-c.ended
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	switch l.Call {
	case "campaign.stop":
		c.stop()
		return nil, nil
	case "campaign.wait":
		return response{"result": c.result}, c.err
	case "campaign.finish":
		select {
		case c.finish <- l:
			return nil, nil
		default:
			return nil, errors.New("no work is running")
		}
	}

	hasEnded := false
	select {
	case <-c.ended:
		hasEnded = true
	default:
	}
	return response{"terms": append([]term{}, c.terms...), "stuck": c.stuck, "ended": hasEnded}, nil
}

// logBook keeps the lines of the client's log, and copies them to the standard error.
type logBook struct {
	mu    sync.Mutex
	lines []string
}

var clientLog logBook

func (b *logBook) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lines = append(b.lines, string(line))
	return os.Stderr.Write(line)
}

func (b *logBook) countWarnings(text string) (count int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, line := range b.lines {
		if !strings.Contains(line, " level=INFO ") && strings.Contains(line, text) {
			count++
		}
	}
	return count
}
