package tenure

import "tenure/internal/member"

// NewForExamples returns a client of the server that all tests share.
func NewForExamples() *Client {
	client, err := New(Options{Endpoints: []string{address}, Timeout: member.Timeout})
	if err != nil {
		panic(err)
	}
	client.releaseTimeout = member.Timeout
	return client
}
