package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"tenure.dev/tests/harness/launch"
)

// callLimit is the limit for every call. An endpoint that hangs causes a difference, not a test
// that hangs.
const callLimit = launch.Timeout

// endpoint is one of the two servers. It is called without a client library.
type endpoint struct {
	name    string
	addr    string
	conn    *grpc.ClientConn
	kv      pb.KVClient
	lease   pb.LeaseClient
	watch   pb.WatchClient
	maint   pb.MaintenanceClient
	cluster pb.ClusterClient
	http    *http.Client
	streams map[int]*watchStream
	// The newest revision in the header of any response.
	revision atomic.Int64
	// When the current case began. None of its leases is older.
	began time.Time
	// With strictPrev, a prev_kv that no watcher requested is a difference. It is off for the real
	// etcd, which sends such values.
	strictPrev bool
	// tamper changes a response before it is compared. Only the self-check sets it.
	tamper func(proto.Message)
	// tamperHTTP is like tamper, for the body of a gateway response.
	tamperHTTP func([]byte) []byte
}

type withHeader interface{ GetHeader() *pb.ResponseHeader }

func dial(name, addr string) (*endpoint, error) {
	e := &endpoint{name: name, addr: addr, streams: map[int]*watchStream{}}
	conn, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.MaxCallSendMsgSize(1<<30)),
		grpc.WithUnaryInterceptor(e.observe))
	if err != nil {
		return nil, err
	}
	e.conn = conn
	e.kv = pb.NewKVClient(conn)
	e.lease = pb.NewLeaseClient(conn)
	e.watch = pb.NewWatchClient(conn)
	e.maint = pb.NewMaintenanceClient(conn)
	e.cluster = pb.NewClusterClient(conn)
	e.http = &http.Client{Timeout: callLimit}
	return e, nil
}

func (e *endpoint) observe(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if message, ok := reply.(proto.Message); ok && err == nil {
		if e.tamper != nil {
			e.tamper(message)
		}
		if headed, ok := reply.(withHeader); ok && headed.GetHeader() != nil {
			e.revision.Store(max(e.revision.Load(), headed.GetHeader().Revision))
		}
	}
	return err
}

func limited() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), callLimit)
}

// rawCodec sends bytes unchanged, so that a request can contain what no generated type can express.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(*v.(*[]byte))}, nil
}

func (rawCodec) Unmarshal(data mem.BufferSlice, v any) error {
	*v.(*[]byte) = data.Materialize()
	return nil
}

var _ encoding.CodecV2 = rawCodec{}

var forceRaw = grpc.ForceCodecV2(rawCodec{})

// raw sends the bytes as a unary request and decodes the response into reply.
func (e *endpoint) raw(method string, request []byte, reply proto.Message) string {
	ctx, cancel := limited()
	defer cancel()
	var out []byte
	err := e.conn.Invoke(ctx, method, &request, &out, forceRaw)
	if err != nil {
		return renderError(err)
	}
	if err := proto.Unmarshal(out, reply); err != nil {
		return fmt.Sprintf("undecodable response %x: %v", out, err)
	}
	return render(reply)
}

// rangeStream merges all chunks into one Range response, like a client, and checks that only the
// last chunk has a header.
func (e *endpoint) rangeStream(req *pb.RangeRequest) string {
	ctx, cancel := limited()
	defer cancel()
	stream, err := e.kv.RangeStream(ctx, req)
	if err != nil {
		return renderError(err)
	}
	merged, headers, chunks := &pb.RangeResponse{}, 0, 0
	for {
		chunk, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return renderError(err)
		}
		chunks++
		if headers > 0 {
			return "a chunk after the chunk with the header"
		}
		if chunk.RangeResponse.GetHeader() != nil {
			headers++
		}
		proto.Merge(merged, chunk.GetRangeResponse())
	}
	if headers != 1 {
		return fmt.Sprintf("%d headers in %d chunks", headers, chunks)
	}
	return render(merged)
}

// keepAlive sends the ids on one stream and returns the responses in order.
func (e *endpoint) keepAlive(ids ...int64) string {
	ctx, cancel := limited()
	defer cancel()
	stream, err := e.lease.LeaseKeepAlive(ctx)
	if err != nil {
		return renderError(err)
	}
	text := ""
	for _, id := range ids {
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			return renderError(err)
		}
		text += renderResponse(stream.Recv()) + "\n"
	}
	_ = stream.CloseSend()
	if _, err := stream.Recv(); !errors.Is(err, io.EOF) {
		text += "end: " + renderError(err)
	}
	return text
}

func (e *endpoint) httpDo(method, path, body string) (int, string, []byte, error) {
	req, err := http.NewRequest(method, "http://"+e.addr+path, bytes.NewReader([]byte(body)))
	if err != nil {
		return 0, "", nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := e.http.Do(req)
	if err != nil {
		return 0, "", nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(io.LimitReader(resp.Body, 16<<20))
	if e.tamperHTTP != nil {
		data = e.tamperHTTP(data)
	}
	return resp.StatusCode, resp.Header.Get("Content-Type"), data, err
}
