package tenure

// What work that runs once needs from the job around it. This extends the call context, and the
// part jobs implements it. Outside of jobs, noJob lets everything proceed.

import (
	"context"
)

// onceScope is the handler, step or Once in which nested work begins.
type onceScope interface {
	callScope
	// beginOnce returns the scope of a nested Once, which counts as running until its finish.
	beginOnce(key string) (onceScope, error)
	// supervise is called before the record is begun. It may refuse a step for a handover.
	supervise(ctx context.Context, o workOptions) (supervisedTask, error)
	// endedBy returns the refusal of a step or wait that the work may have called, or nil.
	endedBy() error
	finish()
}

// supervisedTask lets a worker decide when a step or Once is interrupted.
type supervisedTask interface {
	// startWork is called after the grant. Unless it returns an error, call endWork after the work.
	startWork(ctx context.Context, lease *workLease, cancel context.CancelCauseFunc) error
	// leaseMayHaveEnded reports that the record's lease has ended on this process's clock.
	leaseMayHaveEnded()
	// checkWork returns ErrLost if the work must stop. isWorking is false once it has returned.
	checkWork() (isWorking bool, _ error)
	endWork()
	// leave is called just before err is returned to the handler.
	leave(ctx context.Context, err error)
}

func onceScopeOf(ctx context.Context) onceScope { return callContextOf(ctx).scope.(onceScope) }

func (n noJob) beginOnce(string) (onceScope, error) { return n, nil }

func (noJob) supervise(context.Context, workOptions) (supervisedTask, error) {
	return unsupervised{}, nil
}

func (noJob) endedBy() error { return nil }
func (noJob) finish()        {}

// unsupervised is the task of work that no worker watches.
type unsupervised struct{}

func (unsupervised) startWork(context.Context, *workLease, context.CancelCauseFunc) error { return nil }

func (unsupervised) leaseMayHaveEnded()           {}
func (unsupervised) checkWork() (bool, error)     { return false, nil }
func (unsupervised) endWork()                     {}
func (unsupervised) leave(context.Context, error) {}
