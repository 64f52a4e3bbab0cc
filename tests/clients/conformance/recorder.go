package main

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"
)

// recorder is the provider of generated handlers. It responds as the plan says, and records each
// call. A URL names the worker, the delivery, the handler and the step.
type recorder struct {
	handlers []handler
	began    time.Time

	mu       sync.Mutex
	events   [][]event                // by handler
	requests map[string]*firstRequest // by effect key
}

var statusOf = map[string]int{
	paid:        http.StatusOK,
	hangsUp:     http.StatusOK,
	declined:    http.StatusPaymentRequired,
	busy:        http.StatusTooManyRequests,
	broken:      http.StatusInternalServerError,
	slow:        http.StatusGatewayTimeout,
	lostDecline: http.StatusPaymentRequired,
	conflict:    http.StatusConflict,
	undecided:   http.StatusServiceUnavailable,
}

func newRecorder(handlers []handler) *recorder {
	return &recorder{
		handlers: handlers, began: time.Now(),
		events: make([][]event, len(handlers)), requests: map[string]*firstRequest{},
	}
}

func (r *recorder) now() time.Duration { return time.Since(r.began) }

func (r *recorder) eventsOf(handler int) []event {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.events[handler])
}

// progress counts the steps and handlers that have been reached. A job that loops adds nothing.
func (r *recorder) progress() (reached int) {
	for handler := range r.handlers {
		distinct := map[event]bool{}
		for _, e := range r.eventsOf(handler) {
			distinct[event{kind: e.kind, step: e.step}] = true
		}
		reached += len(distinct)
	}
	return reached
}

// payload translates a handler for a driver.
func (p plan) payload(index int) string {
	h := p.Handlers[index]
	entries := p.entries(h, index)
	payload := object{
		"effect":  h.Effect.fields(index, 0, startEvent),
		"steps":   h.arrange(entries),
		"cleanup": p.cleanupPayload(index),
	}
	if h.Change != nil {
		payload["steps"], payload["versions"] = []object{}, h.Change.versions(entries)
	}
	return show(payload)
}

func providerURL(index, step int, kind string) string {
	return fmt.Sprintf("$delivery/%d/%d/%s", index, step, kind)
}

func (w work) fields(index, step int, kind string) object {
	fields := object{"url": providerURL(index, step, kind)}
	if w.Enqueues {
		fields["enqueue"] = fmt.Sprintf("mail-%d-%s-%d", index, kind, step)
	}
	return fields
}

// entries translates each step of the handler with this index.
func (p plan) entries(h handler, index int) []object {
	entries := []object{}
	for i, s := range h.Steps {
		var fields object
		switch {
		case s.Wait == nil:
			fields = s.work.fields(index, i, runEvent)
			fields["ttl_ms"] = p.stepLease()
		case s.Wait.IsSleep:
			fields = object{"sleep_ms": s.Wait.Timeout}
		default:
			fields = object{"wait_ms": s.Wait.Timeout}
		}

		fields["name"] = strconv.Itoa(i)
		fields["seen"] = providerURL(index, i, seenEvent) + "?outcome="
		fields["catch"] = s.Catch
		fields["cancellable"] = s.Cancellable
		if s.IsNested {
			fields["inside"] = "step"
		}
		if s.Declare {
			fields["declare"] = true
		}
		if s.Retry > 0 {
			fields["retry_ms"] = s.Retry
		}
		if s.Policy == "settle" {
			fields["settle"] = providerURL(index, i, settleEvent)
		} else if s.Policy != "" {
			fields["on_unknown"] = s.Policy
		}
		entries = append(entries, fields)
	}
	return entries
}

// arrange puts a handler's entries into their join or their `try`, or behind an enqueue.
func (h handler) arrange(entries []object) []object {
	if h.RepeatsEnqueue {
		return append([]object{{"keyless": "enqueue", "name": h.Name}}, entries...)
	}
	if h.Joins {
		branches := slices.Collect(slices.Chunk(entries, 1))
		return []object{{"join": branches, "cancels": h.Cancels}}
	}
	if h.hasUndo() {
		undo := len(entries) - 1
		return []object{{"try": entries[:undo], "undo": entries[undo:]}}
	}
	return entries
}

func (r *recorder) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	var index int
	e := event{value: request.URL.Query().Get("outcome"), key: request.Header.Get("Effect-Key")}
	_, err := fmt.Sscanf(request.URL.Path, "/%d/%d/%d/%d/%s", &e.worker, &e.token, &index, &e.step, &e.kind)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	takes := r.record(index, &e)
	select {
	case <-time.After(takes.duration()):
	case <-request.Context().Done():
		if e.kind == runEvent {
			r.record(index, &event{kind: cancelEvent, worker: e.worker, token: e.token, step: e.step})
		}
	}

	// An HTTP library may repeat a request by itself if a reused connection breaks.
	w.Header().Set("Connection", "close")
	switch {
	case e.kind == seenEvent:
	case e.kind == settleEvent && e.response == "":
		w.WriteHeader(http.StatusNotFound)
	case e.response == hangsUp || e.response == lostDecline:
		panic(http.ErrAbortHandler)
	default:
		w.WriteHeader(statusOf[e.response])
		fmt.Fprint(w, e.value)
	}
}

// record chooses the response to a call, and returns how long it takes. The effect happens at once.
func (r *recorder) record(index int, e *event) (takes millis) {
	r.mu.Lock()
	defer r.mu.Unlock()

	e.at = r.now()
	h := r.handlers[index]
	first := r.requests[e.key]

	switch {
	case e.kind == startEvent:
		takes = r.perform(index, h.Effect, e)
		if h.Change != nil {
			e.value = h.Change.versionOf(len(selectEvents(r.events[index], startEvent, 0)))
		}
	case e.kind == runEvent && first == nil:
		takes = r.perform(index, h.Steps[e.step].work, e)
		r.remember(e)
	case e.kind == runEvent:
		e.response, e.value = first.replay(h.Steps[e.step], e.at)
	case e.kind == settleEvent && len(selectEvents(r.events[index], settleEvent, e.step)) < h.Steps[e.step].Undecided:
		e.response = undecided
	case e.kind == settleEvent && first != nil:
		e.response, e.value = first.outcome()
	}

	r.events[index] = append(r.events[index], *e)
	return takes
}

// perform gives a request the next response of the plan.
func (r *recorder) perform(index int, w work, e *event) (takes millis) {
	earlier := len(selectEvents(r.events[index], e.kind, e.step))
	e.response = paid
	if earlier < len(w.Responses) {
		e.response = w.Responses[earlier]
	}

	// Each charge has its own value, so an outcome shows which run it came from.
	switch e.response {
	case paid, hangsUp, slow:
		e.isCharge = true
		e.value = fmt.Sprintf("receipt-%d-%d-%d", index, e.step, earlier)
	case declined, lostDecline:
		e.value = failedOutcome
	}

	e.ends = e.at + w.Takes.duration()
	return w.Takes
}

// remember stores the outcome of a request under its key, unless it has done nothing.
func (r *recorder) remember(e *event) {
	if e.value == "" {
		return
	}
	first := &firstRequest{e.value, e.ends}
	if e.response == slow {
		first.ends = never
	}
	r.requests[e.key] = first
}
