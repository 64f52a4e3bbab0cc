package tenure

import (
	"context"
	"errors"
)

// Counter is a number that several processes can change.
type Counter struct {
	client *Client
	name   string
}

// Counter returns the counter with this name. Its first change creates it.
func (c *Client) Counter(name string) Counter { return Counter{c, name} }

// Bound is an inclusive limit of the sum. An Add that would exceed it is refused with ErrConflict.
type Bound func(Fields)

// Min is the smallest value that an Add may result in.
func Min(value int64) Bound { return func(body Fields) { body["min"] = value } }

// Max is the largest value that an Add may result in.
func Max(value int64) Bound { return func(body Fields) { body["max"] = value } }

func (b Bound) apply(o *options) error {
	b(o.fields)
	return nil
}

func (Bound) forAdd() {}

type counterReply struct {
	Counter struct {
		Value int64 `json:"value,string"`
	}
}

// Add adds to the counter and returns the sum. It is fenced like a Put.
func (c Counter) Add(ctx context.Context, delta int64, options ...AddOption) (int64, error) {
	var reply counterReply
	err := writeCounter(ctx, c.client, "counters:add", c.addition(delta, nil), options, &reply)
	return reply.Counter.Value, err
}

func (c Counter) addition(delta int64, bounds []Bound) Fields {
	body := Fields{"name": c.name, "delta": delta}
	for _, bound := range bounds {
		bound(body)
	}
	return body
}

// Get reads the counter. If it does not exist, its value is 0.
func (c Counter) Get(ctx context.Context) (int64, error) {
	var reply counterReply
	err := c.client.Read(ctx, "counters:get", Fields{"name": c.name}, &reply)
	if errors.Is(err, ErrNotFound) {
		return 0, nil
	}
	return reply.Counter.Value, err
}

// Set replaces the value of the counter. It is fenced like a Put.
func (c Counter) Set(ctx context.Context, value int64, options ...WriteOption) error {
	return writeCounter(ctx, c.client, "counters:set", Fields{"name": c.name, "value": value}, options, nil)
}

// Next takes count numbers from a sequence, such as order ids, and returns the first. No other
// caller gets them. If a caller dies, its numbers remain unused, so a sequence has gaps. It is
// fenced like a Put.
func (c *Client) Next(
	ctx context.Context, sequence string, count int, options ...WriteOption,
) (first uint64, err error) {
	var reply struct {
		First uint64 `json:"first,string"`
	}
	err = writeCounter(ctx, c, "sequences:next", Fields{"name": sequence, "block": count}, options, &reply)
	return reply.First, err
}

// writeCounter changes a counter or a sequence.
func writeCounter[O option](ctx context.Context, c *Client, call string, body Fields, options []O, reply any) error {
	o, err := collect(options)
	if err != nil {
		return err
	}
	return write{body: body.with(o.fields), isUnfenced: o.isUnfenced}.change(ctx, c, call, reply)
}
