package main

import (
	"context"

	"tenure"
)

// fencedWork is the block of a lock, or the work of a campaign's latest term.
type fencedWork interface{ context() context.Context }

type lockBlock struct{ *tenure.Lock }

func (b lockBlock) context() context.Context { return b.Context() }

func (d *driver) beginBlock(c *tenure.Client, l line) (response, error) {
	ctx := context.Background()
	if l.Args.Inside != "" {
		outer, err := on[fencedWork](d, l.Args.Inside)
		if err != nil {
			return nil, err
		}
		ctx = context.WithoutCancel(outer.context())
	}

	lock, err := c.Lock(ctx, l.Args.Name, tenure.TTL(l.Args.TTL.duration()))
	if err != nil {
		return nil, err
	}
	d.keep(l.As, lockBlock{lock})
	return response{"token": lock.Token()}, nil
}

// writeInside makes a write that names no lock, like a goroutine that the work has started.
func writeInside(work fencedWork, c *tenure.Client, l line) (err error) {
	ctx, key, value := context.WithoutCancel(work.context()), l.Args.Key, text(l.Args.Value)
	options := addIf[tenure.FenceOption](nil, l.Args.Unfenced, tenure.Unfenced())
	putOptions := addIf[tenure.PutOption](nil, l.Args.Unfenced, tenure.Unfenced())

	switch l.Args.How {
	case "delete":
		err = c.Delete(ctx, key, putOptions...)
	case "update":
		_, err = c.Update(ctx, key, func(tenure.Record) (string, error) { return value, nil }, options...)
	case "txn":
		_, err = c.Transaction().Then(tenure.OpPut(key, value)).Commit(ctx, options...)
	default:
		_, err = c.Put(ctx, key, value, putOptions...)
	}
	return err
}

// changeInside is like writeInside, for a change other than a write of keys.
func changeInside(work fencedWork, c *tenure.Client, l line) (err error) {
	ctx, a := context.WithoutCancel(work.context()), l.Args
	writeOptions := addIf[tenure.WriteOption](nil, a.Unfenced, tenure.Unfenced())

	switch a.How {
	case "add":
		_, err = c.Counter(a.Name).Add(ctx, 1, addIf[tenure.AddOption](nil, a.Unfenced, tenure.Unfenced())...)
	case "set":
		err = c.Counter(a.Name).Set(ctx, 10, writeOptions...)
	case "next":
		_, err = c.Next(ctx, a.Name, 1, writeOptions...)
	case "enqueue":
		options := addIf[tenure.JobOption](jobKey(a.Key), a.Unfenced, tenure.Unfenced())
		options = addIf(options, a.MergeKey != "", tenure.MergeKey(a.MergeKey))
		_, err = c.Enqueue(ctx, a.Name, nil, options...)
	case "enqueue_many":
		var jobs []tenure.NewJob
		for _, key := range a.Keys {
			jobs = append(jobs, tenure.NewJob{Options: jobKey(key)})
		}
		_, err = c.EnqueueMany(ctx, a.Name, jobs, writeOptions...)
	default:
		options := []tenure.ReserveOption{longTTL, tenure.Renew(false)}
		options = addIf[tenure.ReserveOption](options, a.Unfenced, tenure.Unfenced())
		options = addIf[tenure.ReserveOption](options, a.Key != "", tenure.IdempotencyKey(a.Key))
		_, err = c.Reserve(ctx, a.Name, 1, options...)
	}
	return err
}

// jobKey returns the options of a job with this key, or none if the key is empty.
func jobKey(key string) []tenure.JobOption {
	return addIf[tenure.JobOption](nil, key != "", tenure.IdempotencyKey(key))
}
