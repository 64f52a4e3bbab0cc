package tenure

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
)

// refusesWait reports whether a new wait would be refused after a call of the handler.
func refusesWait(t *testing.T, call string, body Fields) bool {
	a := offlineAttempt(t)
	check(t, a.root.admitCall(call, body))
	return a.keyedCall != "" || a.repeatedChange() != ""
}

func TestRepeatedChangesAreThoseOfTheSharedTable(t *testing.T) {
	t.Parallel()
	var table struct {
		Harmless, Repeats []string
		ByArguments       []string `json:"by_arguments"`
	}
	text, err := os.ReadFile("../../tests/clients/conformance/repeats.json")
	check(t, err)
	check(t, json.Unmarshal(text, &table))

	// Each body refuses a wait, and each second one does not.
	examples := map[string][]Fields{
		"idempotency:begin":    {{"key": "order"}},
		"idempotency:once":     {{"key": "order"}},
		"queues:enqueue":       {{"jobs": []Fields{{}}}},
		"reservations:reserve": {{"confirm": true}, {}, {"key": "order"}},
		"txn:run":              {{"then": []Op{{"counter_add": Fields{}}}}, {"then": []Op{OpPut("a", "b")}}},
	}
	expect := func(path string, body Fields, want bool) {
		t.Helper()
		if refusesWait(t, strings.TrimPrefix(path, "/v1/"), body) != want {
			t.Errorf("refusing a wait must be %v after %s with %v", want, path, body)
		}
	}

	for _, path := range slices.Concat(table.Harmless, table.Repeats) {
		expect(path, Fields{"key": "order"}, slices.Contains(table.Repeats, path))
	}
	for _, path := range table.ByArguments {
		bodies := examples[strings.TrimPrefix(path, "/v1/")]
		if len(bodies) == 0 {
			t.Errorf("%s needs an example", path)
		}
		for i, body := range bodies {
			expect(path, body, i%2 == 0)
		}
	}
}

func TestAnUnknownChangeRefusesAWaitButAReadDoesNot(t *testing.T) {
	t.Parallel()
	for call, want := range map[string]bool{
		"rockets:launch": true, "kv:increment": true, updateCall: true,
		"kv:get": false, "kv:range": false, "pools:sales": false, "watch:poll": false, "queues": false,
	} {
		if refusesWait(t, call, Fields{}) != want {
			t.Errorf("refusing a wait must be %v after %s", want, call)
		}
	}
}

func TestAnOperationOfATransactionCountsLikeItsCall(t *testing.T) {
	t.Parallel()
	for operation, want := range map[string]bool{
		"schedule_run": true, "config_publish": true, "counter_delete": true, "pool_return": true,
		"idempotency_delete": true, "rocket_launch": true,
		"put": false, "delete": false, "range": false, "job_ack": false, "lock_release": false,
		"session_end": false, "schedule_put": false, "reservation_cancel": false,
	} {
		inner := Fields{"otherwise": []Op{OpPut("a", "b"), {operation: Fields{}}}}
		nested := Fields{"then": []Fields{{"txn": inner}}}
		if refusesWait(t, "txn:run", inner) != want || refusesWait(t, "txn:run", nested) != want {
			t.Errorf("refusing a wait must be %v after %s", want, operation)
		}
	}
}
