package tenure

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/smtp"
	"net/textproto"
	"time"
)

// quitTimeout limits how long a mail that was sent waits to be stored as sent.
const quitTimeout = time.Second

// SendMail is [smtp.SendMail] with a context, and with errors that [RetryableIfRefused] can judge.
// The original returns the same error for a refused mail and for a refused QUIT, which comes after
// the mail was accepted. This function ignores the reply to QUIT.
//
// If the server refuses one recipient, no recipient gets the mail.
func SendMail(ctx context.Context, address string, auth smtp.Auth, from string, to []string, message []byte) error {
	// A nil result proves that the mail was sent, so this use of ctx must not cast doubt on it.
	err := sendMail(unobserved(ctx), address, auth, from, to, message)
	observeFailure(ctx, &err)
	return err
}

// unsentMailError is an error of SendMail after which no recipient can have the mail.
type unsentMailError struct{ error }

func (e unsentMailError) Unwrap() error { return e.error }

func sendMail(ctx context.Context, address string, auth smtp.Auth, from string, to []string, message []byte) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return unsentMailError{err}
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	host, _, _ := net.SplitHostPort(address)
	client, err := greetMailServer(conn, host, auth)
	if err != nil {
		return unsentMailError{errors.Join(err, ctx.Err())}
	}
	data, err := sendEnvelope(client, from, to)
	if err != nil {
		return unsentMailError{errors.Join(err, ctx.Err())}
	}

	// From here on, only the server's reply shows that it has not taken the mail.
	if _, err = data.Write(message); err == nil {
		err = data.Close()
	}
	if reply, ok := errors.AsType[*textproto.Error](err); ok && reply.Code >= 400 {
		return unsentMailError{err}
	}
	if err != nil {
		return errors.Join(err, ctx.Err())
	}

	conn.SetDeadline(time.Now().Add(quitTimeout))
	client.Quit()
	return nil
}

func greetMailServer(conn net.Conn, host string, auth smtp.Auth) (*smtp.Client, error) {
	client, err := smtp.NewClient(conn, host)
	if err != nil {
		return nil, err
	}
	if err := client.Hello("localhost"); err != nil {
		return nil, err
	}

	if hasTLS, _ := client.Extension("STARTTLS"); hasTLS {
		if err := client.StartTLS(&tls.Config{ServerName: host}); err != nil {
			return nil, err
		}
	}

	if auth == nil {
		return client, nil
	}
	if hasAuth, _ := client.Extension("AUTH"); !hasAuth {
		return nil, errors.New("smtp: the server does not support AUTH")
	}
	return client, client.Auth(auth)
}

func sendEnvelope(client *smtp.Client, from string, to []string) (data io.WriteCloser, _ error) {
	if err := client.Mail(from); err != nil {
		return nil, err
	}
	for _, recipient := range to {
		if err := client.Rcpt(recipient); err != nil {
			return nil, err
		}
	}
	return client.Data()
}
