package tenure

// Which calls a handler would repeat when it restarts after a wait. All clients agree on that: see
// tests/clients/conformance/repeats.json.
//
// A change repeats unless it is known to be harmless, so a new call is refused before a wait until
// someone has thought about it.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// updateCall is the name by which a handler's scope knows Update.
const updateCall = "kv:update"

// harmlessCalls has the verbs of each service that a restarted handler may call again.
var harmlessCalls = map[string][]string{
	"access":       {"login", "logout"},
	"crashes":      {"report", "dismiss"},
	"idempotency":  {"heartbeat", "complete", "fail", "cancel-wait"},
	"jobs":         {"wait", "patch", "retire", "send", "step-outcome"},
	"kv":           {"put", "delete"},
	"locks":        {"acquire", "acquire-many", "release", "publish", "cancel-wait", "resize"},
	"pools":        {"create", "resize", "configure"},
	"queues":       {"receive", "ack", "nack", "release", "heartbeat", "cancel-wait", "cancel", "configure"},
	"reservations": {"cancel", "extend", "cancel-wait"},
	"schedules":    {"put", "pause", "resume", "delete"},
	"services":     {"register", "deregister", "heartbeat", "drain", "guard"},
	"sessions":     {"create", "renew", "end"},
}

// operationServices has the service for the first word of a transaction's operation.
var operationServices = map[string]string{
	"config": "configs", "counter": "counters", "idempotency": "idempotency", "job": "queues",
	"lock": "locks", "pool": "pools", "reservation": "reservations", "schedule": "schedules",
	"sequence": "sequences", "service": "services", "session": "sessions",
}

// callOfOperation returns the call that does the same as an operation of a transaction. An unknown
// operation keeps its name.
func callOfOperation(operation string) string {
	switch operation {
	case "put", "delete", "range":
		return "kv:" + operation
	case "txn":
		return "txn:run"
	case "once":
		return "idempotency:once"
	case "reserve":
		return "reservations:reserve"
	}

	first, verb, _ := strings.Cut(operation, "_")
	if service, isKnown := operationServices[first]; isKnown {
		return service + ":" + verb
	}
	return operation
}

// isReadVerb reports whether calls with this verb change nothing.
func isReadVerb(verb string) bool {
	return slices.Contains([]string{"get", "range", "history", "sales", "watch", "poll"}, verb)
}

// keyedCallIn names the call that uses a key in a request, or in an operation of a transaction. If
// there is none, it returns "".
func keyedCallIn(call string, body Fields) string {
	switch call {
	case "idempotency:once":
		return "Once"
	case "reservations:reserve":
		if hasKey(body) && body["confirm"] == true {
			return "Take"
		} else if hasKey(body) {
			return "Reserve"
		}
	case "queues:enqueue":
		if slices.ContainsFunc(requestParts(body["jobs"]), hasKey) {
			return "Enqueue"
		}
	case outboxCall:
		if hasKey(body) {
			return "AddToOutbox"
		}
	case "txn:run":
		return findInOperations(body, keyedCallIn)
	}
	return ""
}

// repeatedChangeIn describes a change that happens again whenever a request, or an operation of a
// transaction, is repeated. If there is none, it returns "".
func repeatedChangeIn(call string, body Fields) string {
	service, verb, _ := strings.Cut(call, ":")
	if isReadVerb(verb) || slices.Contains(harmlessCalls[service], verb) {
		return ""
	}

	describe := func(what, field string) string { return fmt.Sprintf("%s `%v`", what, body[field]) }
	describeIf := func(repeats bool, what, field string) string {
		if !repeats {
			return ""
		}
		return describe(what, field)
	}

	switch call {
	case "txn:run":
		return findInOperations(body, repeatedChangeIn)
	case "queues:enqueue":
		return describeIf(slices.ContainsFunc(requestParts(body["jobs"]), lacksKey), "an enqueue to", "queue")
	case outboxCall:
		return describeIf(lacksKey(body), "an enqueue to", "queue")
	case "reservations:reserve":
		return describeIf(lacksKey(body) && body["confirm"] == true, "a change of the pool", "pool")
	case updateCall:
		return describe("an update of the key", "key")
	case "counters:add", "counters:set":
		return describe("a change of the counter", "name")
	case "sequences:next":
		return describe("a change of the sequence", "name")
	case "reservations:confirm":
		return describe("a change of the pool", "pool")
	case "pools:restock", "pools:return":
		return describe("a change of the pool", "name")
	case "schedules:run":
		return describe("a run of the schedule", "name")
	}
	return "the call `" + call + "`"
}

func lacksKey(body Fields) bool { return body["key"] == nil || body["key"] == "" }
func hasKey(body Fields) bool   { return !lacksKey(body) }

// findInOperations returns the first text that describe has for an operation of a transaction.
func findInOperations(transaction Fields, describe func(call string, body Fields) string) string {
	operations := slices.Concat(requestParts(transaction["then"]), requestParts(transaction["otherwise"]))
	for _, operation := range operations {
		for name, value := range operation {
			for _, body := range requestParts(value) {
				if found := describe(callOfOperation(name), body); found != "" {
					return found
				}
			}
		}
	}
	return ""
}

// requestParts returns the objects in a field. A raw call may have any type that JSON can encode.
func requestParts(value any) []Fields {
	switch value := value.(type) {
	case nil, string, []byte, bool, int, int64, uint64, float64:
		return nil
	case Fields:
		return []Fields{value}
	case []Fields:
		return value
	}

	text, _ := json.Marshal(value) // the call itself reports an error
	var parts []Fields
	if bytes.HasPrefix(text, []byte("{")) {
		text = slices.Concat([]byte("["), text, []byte("]"))
	}
	json.Unmarshal(text, &parts) // anything but objects has no parts
	return parts
}
