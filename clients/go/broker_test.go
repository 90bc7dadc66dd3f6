package waljet_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/nats-io/nats.go"

	"example.com/waljet"
)

// The client does not report these refusals by itself, if its first try has met no server.
func TestARefusalOfNATSIsLoggedOnceAlsoIfTheWorkerStartedFirst(t *testing.T) {
	t.Parallel()
	withCertificate := httptest.NewTLSServer(nil)
	withCertificate.Close()
	for hint, refuse := range map[string]func(net.Conn){
		"check the login": func(conn net.Conn) {
			fmt.Fprint(conn, "INFO {\"auth_required\":true}\r\n")
			lines := bufio.NewScanner(conn)
			for lines.Scan() && lines.Text() != "PING" {
			}
			fmt.Fprint(conn, "-ERR 'Authorization Violation'\r\n")
		},
		"nats.RootCAs": func(conn net.Conn) {
			fmt.Fprint(conn, "INFO {\"tls_required\":true}\r\n")
			_ = tls.Server(conn, withCertificate.TLS).Handshake()
		},
	} {
		t.Run(hint, func(t *testing.T) {
			t.Parallel()
			server := &lateServer{refuse: refuse}
			log := &lines{}
			worker := waljet.NewWorker[noTx]("billing", &fakeDatabase{}, waljet.Logger(slog.New(slog.NewTextHandler(log, nil))),
				waljet.NATS("nats://127.0.0.1:1", nats.SetCustomDialer(server), nats.Timeout(patience)))
			waljet.On(worker, "a.b", func(context.Context, anyEvent, noTx) error { return nil })
			runInBackground(t, worker)

			waitUntil(t, "the first warning", func() bool { return log.count("NATS has failed") > 0 })
			server.hasStarted.Store(true)
			waitUntil(t, "the refusal", func() bool { return log.count(hint) > 0 })
			before := server.refusals.Load()
			waitUntil(t, "further refusals", func() bool { return server.refusals.Load() >= before+2 })
			wantEqual(t, log.count(hint), 1)
		})
	}
}

// A lateServer plays a nats-server that starts after the worker, and then refuses it.
type lateServer struct {
	refuse     func(net.Conn)
	hasStarted atomic.Bool
	refusals   atomic.Int32
}

func (s *lateServer) Dial(network, _ string) (net.Conn, error) {
	if !s.hasStarted.Load() {
		return nil, &net.OpError{Op: "dial", Net: network, Err: fmt.Errorf("connection refused")}
	}
	listener := must(net.Listen(network, "127.0.0.1:0"))
	go func() {
		defer listener.Close()
		conn := must(listener.Accept())
		defer conn.Close()
		s.refuse(conn)
		s.refusals.Add(1)
	}()
	return net.DialTimeout(network, listener.Addr().String(), time.Minute)
}

// runInBackground runs the worker until the test ends.
func runInBackground(t *testing.T, worker waljet.Runner) {
	result := make(chan error, 1)
	go func() { result <- worker.Run(t.Context()) }()
	t.Cleanup(func() { wantEqual(t, <-result, nil) })
}
