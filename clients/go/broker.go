package waljet

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

const flushPatience = 2 * time.Second

var digits = regexp.MustCompile(`[0-9]+`)

// A broker is the connection to NATS, which comes back by itself.
type broker struct {
	urls    string
	options []nats.Option
	log     *slog.Logger
	replies chan *nats.Msg

	conn  *nats.Conn
	inbox string

	// The client reports errors in a goroutine of its own.
	mu       sync.Mutex
	reported map[string]bool
}

func newBroker(settings workerSettings, log *slog.Logger) *broker {
	b := &broker{
		urls:     chooseURLs(settings.natsURLs, log),
		log:      log,
		reported: map[string]bool{},
		// If it overflows, the dispatcher notices the lost tasks and sends them again.
		replies: make(chan *nats.Msg, 4096),
	}
	report := func(_ *nats.Conn, err error) { b.report(err) }
	recovered := func(*nats.Conn) { b.report(nil) }
	b.options = append([]nats.Option{
		nats.Name(settings.name),
		nats.RetryOnFailedConnect(true), nats.MaxReconnects(-1), nats.ReconnectWait(500 * time.Millisecond),
		nats.IgnoreAuthErrorAbort(),
		// A request that has waited in a buffer for the end of an outage would be wrong.
		nats.ReconnectBufSize(-1),
		// The client's own defaults would notice a frozen server after minutes.
		nats.PingInterval(3 * time.Second), nats.FlusherTimeout(5 * time.Second),
		nats.DisconnectErrHandler(report), nats.ReconnectErrHandler(report),
		nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) { b.report(err) }),
		nats.ConnectHandler(recovered), nats.ReconnectHandler(recovered),
	}, settings.natsOptions...)
	return b
}

// chooseURLs returns the servers of the option, of NATS_URL, of `waljet dev`, or else the default of the client.
func chooseURLs(option string, log *slog.Logger) string {
	if urls := cmp.Or(option, os.Getenv("NATS_URL")); urls != "" {
		return urls
	}
	if urls, file := natsOfDev(); urls != "" {
		log.Info("uses the NATS server of waljet dev", "file", file)
		return urls
	}
	return nats.DefaultURL
}

// open does nothing while the client lives. The client connects again after most errors, but gives up after some.
func (b *broker) open() error {
	if b.conn != nil && !b.conn.IsClosed() {
		return nil
	}
	conn, err := nats.Connect(b.urls, b.options...)
	if err != nil {
		return &InvalidError{fmt.Errorf("the URLs or options for NATS do not work: %w", withoutURL(err))}
	}
	b.conn, b.inbox = conn, conn.NewInbox()
	if _, err := conn.ChanSubscribe(b.inbox, b.replies); err != nil {
		conn.Close()
		return fmt.Errorf("could not subscribe to an inbox of NATS: %w", err)
	}
	return nil
}

// reportRefusal logs why a server that answers does not let the worker in. The client calls no handler for a refused
// certificate, and none for a refused login before its first connection.
func (b *broker) reportRefusal() {
	if err := b.conn.LastError(); err != nil && b.conn.IsReconnecting() {
		b.report(err)
	}
}

func (b *broker) isConnected() bool {
	return b.conn.IsConnected()
}

func (b *broker) send(subject string, body []byte) {
	if err := b.conn.PublishRequest(subject, b.inbox, body); err != nil {
		b.report(err)
	}
}

// flush returns when the server has all requests. If it fails, an answer is lost, which does no harm.
func (b *broker) flush() {
	if b.isConnected() {
		_ = b.conn.FlushTimeout(flushPatience)
	}
}

func (b *broker) close() {
	b.conn.Close()
}

// report logs an error once, however often it repeats. nil says that the trouble is over.
func (b *broker) report(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err == nil {
		clear(b.reported)
		return
	}
	// The text can have a local port or the current time, and the client spells a refusal in two ways.
	kind := strings.ToLower(digits.ReplaceAllString(err.Error(), ""))
	if !b.reported[kind] {
		b.reported[kind] = true
		b.log.Warn("NATS has failed; trying again"+hintForNATS(err), "reason", err.Error())
	}
}

func hintForNATS(err error) string {
	switch {
	case errors.Is(err, nats.ErrAuthorization):
		return "; check the login in NATS_URL, or in the options of waljet.NATS"
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return `; to trust the server's certificate, pass waljet.NATS("", nats.RootCAs(FILE))`
	}
	return ""
}

// withoutURL removes a URL that could not be read from its error, since that URL may have a password.
func withoutURL(err error) error {
	if errors.As(err, new(*url.Error)) {
		return errors.New("a URL cannot be read; expected one like nats://127.0.0.1:4222")
	}
	return err
}
