package tenure

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"
)

// scriptedService is a follower's source with a clock and responses that the test provides.
type scriptedService struct {
	t      *testing.T
	source *instancesSource
	time   time.Duration
	sent   Fields
	list   string // as in "ann:80 bob:80"
}

func newScriptedService(t *testing.T, instances string) *scriptedService {
	s := &scriptedService{t: t, source: newInstancesSource(Fields{"service": "billing"}), time: time.Hour}
	s.source.now = func() time.Duration { return s.time }
	s.sync(0, instances)
	return s
}

// sync lets time pass, and responds to a sync with these instances.
func (s *scriptedService) sync(after time.Duration, instances string) (isChange bool) {
	return s.respond(s.source.sync, after, instances, Fields{})
}

// wait lets time pass, and responds to a wait with these changes.
func (s *scriptedService) wait(after time.Duration, changed string, removed ...string) (isChange bool) {
	return s.respond(s.source.wait, after, changed, Fields{"partial": true, "removed": removed})
}

func (s *scriptedService) respond(
	move func(context.Context, readFunc) (reading[[]ServiceInstance], error),
	after time.Duration, instances string, response Fields,
) bool {
	var listed []Fields
	for _, instance := range strings.Fields(instances) {
		id, port, _ := strings.Cut(instance, ":")
		listed = append(listed, Fields{"instance": id, "port": json.Number(port)})
	}
	s.time += after
	header := Fields{"revision": fmt.Sprint(s.source.revision + 10)}
	text, _ := json.Marshal(response.with(Fields{"header": header, "instances": listed}))

	got, err := move(s.t.Context(), func(_ context.Context, _ string, body Fields, reply any) error {
		s.sent = body
		return json.Unmarshal(text, reply)
	})
	check(s.t, err)

	if got.isChange {
		s.list = ""
		for _, one := range got.value {
			s.list = strings.TrimSpace(fmt.Sprintf("%s %s:%d", s.list, one.Instance, one.Port))
		}
	}
	return got.isChange
}

func (s *scriptedService) wants(list string) {
	s.t.Helper()
	if s.list != list {
		s.t.Fatalf("the list is %q, not %q", s.list, list)
	}
}

func TestAWaitAsksOnlyForChangesAndMergesThem(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "bob:80 cid:80 dan:80")

	service.wait(time.Second, "ann:80 cid:90", "dan", "unknown")

	service.wants("ann:80 bob:80 cid:90")
	if sent := service.sent; sent["only_changes"] != true || sent["after"] != uint64(10) {
		t.Fatal(sent)
	}
}

func TestAResponseWithTheSameInstancesIsNoChange(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "ann:80")

	if service.wait(time.Second, "") || service.wait(time.Second, "ann:80", "bob") || service.sync(0, "ann:80") {
		t.Fatal("it is a change")
	}
}

func TestAWholeListInAWaitReplacesTheList(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "ann:80 bob:80")

	service.respond(service.source.wait, time.Second, "cid:80", Fields{})

	service.wants("cid:80")
}

func TestWaitsThatBringChangesAreSpacedOut(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "")
	service.wait(0, "ann:80")

	began := bootTime()
	service.wait(0, "bob:80")

	if paused := bootTime() - began; paused < burstTime {
		t.Fatal("the next call came after", paused)
	}
}

func TestAfterALongOutageOnlyRemovalsAreDelayed(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "ann:80 bob:80 cid:80 dan:80")

	service.sync(longOutage, "bob:90 dan:80 eve:80")
	service.wants("ann:80 bob:90 cid:80 dan:80 eve:80")

	service.wait(returnTime-time.Second, "cid:80", "dan", "eve")
	service.wants("ann:80 bob:90 cid:80 dan:80")

	service.wait(time.Second, "")
	service.wants("bob:90 cid:80")
}

func TestAfterAShortOutageOnlyAnEmptyListIsDoubted(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "ann:80 bob:80")

	service.sync(longOutage-1, "ann:80")
	service.wants("ann:80")

	service.sync(time.Second, "")
	service.wants("ann:80")
}

func TestFailingWaitsDoNotKeepAnInstanceForEver(t *testing.T) {
	t.Parallel()
	service := newScriptedService(t, "ann:80")

	for range 3 {
		service.sync(returnTime/2, "")
	}

	service.wants("")
}
