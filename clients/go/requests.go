package tenure

import (
	"crypto/rand"
	"encoding/binary"
	"sync"
)

// The server refuses more than this number of open requests in one series.
const openMax = 1000

// While a call waits, the server must remember the responses to all later requests of its series.
// So waits have separate, short series.
const waitsMax = 64

// numbers creates the ids of changes: each is a number in a random series of this client. All tries
// of a change have the same id, so the server can repeat its response. Each request also contains
// which answers have arrived, and the server forgets these.
type numbers struct {
	max    uint64
	mu     sync.Mutex
	series *series
}

type series struct {
	id     uint64
	next   uint64
	oldest uint64 // every response below has arrived
	open   map[uint64]bool
}

// requestID is the field `request` of a change.
type requestID struct {
	Series seriesPlace `json:"series"`
}

type seriesPlace struct {
	Series     uint64 `json:"series,string"`
	Seq        uint64 `json:"seq,string"`
	AckedBelow uint64 `json:"acked_below,string"`
}

// begin opens a request. Call done after its last try.
func (n *numbers) begin() (id requestID, done func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	// If an old request is still open, its series becomes too long, and a new one begins.
	if n.series == nil || n.series.next-n.series.oldest >= n.max {
		n.series = &series{id: draw(), next: 1, oldest: 1, open: map[uint64]bool{}}
	}
	s := n.series
	seq := s.next
	s.next++
	s.open[seq] = true
	return requestID{seriesPlace{s.id, seq, s.oldest}}, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(s.open, seq)
		for s.oldest < s.next && !s.open[s.oldest] {
			s.oldest++
		}
	}
}

// draw returns a number that no other caller has. math/rand could return the same number in copies
// of a virtual machine.
func draw() uint64 {
	var bytes [8]byte
	rand.Read(bytes[:]) // never fails
	return binary.LittleEndian.Uint64(bytes[:])
}
