package main

// Promise 10 of generated handlers: a step that is renamed between attempts does not run again.

// stepsChanged is the server's reason code for a job whose handler has skipped a done step.
const stepsChanged = "steps-changed"

// renameStep makes a handler whose step has another name in each delivery, as after a deployment.
// Its sleep ends the first delivery.
func (g generator) renameStep(h *handler) {
	step := handlerStep{work: work{Takes: g.between(0, 1500)}, Policy: pick(g, "", "retry", "skip"), IsRenamed: true}
	h.Steps = []handlerStep{step, {Wait: &plannedWait{Timeout: g.between(1000, 2500), IsSleep: true}}}
}

func (h handler) hasRenamedStep() bool { return len(h.Steps) > 0 && h.Steps[0].IsRenamed }

// checkRename lets a job be done, because a fault may hold a delivery until its sleep is over.
func (h history) checkRename() []finding {
	isStopped := h.job.ReasonCode == stepsChanged

	switch {
	case !h.hasRenamedStep() && isStopped:
		return []finding{{10, violated, "a job is stopped although its steps have not changed", noStep}}
	case !h.hasRenamedStep():
		return nil
	case len(h.runs(0)) > 1:
		return []finding{{10, violated, "a renamed step ran again", 0}}
	case !isStopped && h.job.State != "done":
		return []finding{{10, violated, "a job with a renamed step is neither done nor reported", 0}}
	}
	return nil
}
