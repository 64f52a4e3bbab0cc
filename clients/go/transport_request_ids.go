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

// idAllocator issues request ids for changes. An id is a sequence number in a series with a random
// id. All tries of a change have the same request id, so the server can replay its response. Each
// request also acknowledges the responses received so far, which lets the server forget them.
type idAllocator struct {
	max    uint64
	mu     sync.Mutex
	series *series
}

type series struct {
	id     uint64
	next   uint64
	oldest uint64 // lowest sequence number whose response has not arrived
	open   map[uint64]bool
}

// requestID is the field `request` of a change.
type requestID struct {
	Series seriesPosition `json:"series"`
}

type seriesPosition struct {
	Series     uint64 `json:"series,string"`
	Seq        uint64 `json:"seq,string"`
	AckedBelow uint64 `json:"acked_below,string"`
}

// begin allocates a request id. Call done after the request's last try.
func (n *idAllocator) begin() (id requestID, done func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	// Start a new series if an old request is still open and has made the current one too long.
	if n.series == nil || n.series.next-n.series.oldest >= n.max {
		n.series = &series{id: randomID(), next: 1, oldest: 1, open: map[uint64]bool{}}
	}
	s := n.series
	seq := s.next
	s.next++
	s.open[seq] = true
	return requestID{seriesPosition{s.id, seq, s.oldest}}, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(s.open, seq)
		for s.oldest < s.next && !s.open[s.oldest] {
			s.oldest++
		}
	}
}

// randomID returns a random number that is unique in practice. It uses crypto/rand, because
// math/rand could return the same number in clones of a virtual machine.
func randomID() uint64 {
	var bytes [8]byte
	rand.Read(bytes[:]) // never fails
	return binary.LittleEndian.Uint64(bytes[:])
}
