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
	options := addIf(nil, l.Args.Unfenced, tenure.Unfenced())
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
