package tenure

import (
	"errors"
	"net"
	"net/smtp"
	"net/textproto"
	"strings"
	"testing"
)

// serveMail serves one connection, and ends it at a stage, with a reply unless that is empty.
func serveMail(listener net.Listener, lastStage, lastReply string) {
	conn, err := listener.Accept()
	if err != nil {
		return
	}
	defer conn.Close()
	peer := textproto.NewConn(conn)

	replies := map[string]string{"greeting": "220 hello", "EHLO": "250-hello\r\n250 AUTH PLAIN", "AUTH": "235 ok",
		"MAIL": "250 ok", "RCPT": "250 ok", "DATA": "354 go on", "end": "250 queued"}
	if lastStage == "STARTTLS" {
		replies["EHLO"] = "250-hello\r\n250 STARTTLS"
	}

	for stage := "greeting"; err == nil && stage != lastStage; {
		command, _, _ := strings.Cut(stage, " ")
		if command == lastStage {
			break
		}
		peer.PrintfLine("%s", replies[command])
		if command == "DATA" {
			stage = "end"
			_, err = peer.ReadDotBytes()
		} else {
			stage, err = peer.ReadLine()
		}
	}
	if lastReply != "" {
		peer.PrintfLine("%s", lastReply)
	}
}

func TestAMailIsRetryableOnlyIfItWasNotSent(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer listener.Close()
	at, auth, to := listener.Addr().String(), smtp.PlainAuth("", "shop", "secret", "127.0.0.1"), []string{"ann", "bob"}
	send := func(stage, reply string) error {
		go serveMail(listener, stage, reply)
		return RetryableIfRefused(SendMail(t.Context(), at, auth, "shop", to, []byte("hello")))
	}

	for _, reply := range []string{"421 closing", "451 later", "554 never"} {
		for _, stage := range []string{"greeting", "EHLO", "STARTTLS", "AUTH", "MAIL", "RCPT TO:<bob>", "DATA", "end"} {
			if err := send(stage, reply); !nothingWasDone(err) {
				t.Errorf("%q at %s gives %v", reply, stage, err)
			}
		}
		check(t, send("QUIT", reply))
	}

	go serveMail(listener, "QUIT", "451 later")
	afterQuit := RetryableIfRefused(smtp.SendMail(at, auth, "shop", to, nil))
	for _, err := range []error{afterQuit, send("end", ""), send("end", "251 forwarded")} {
		if err == nil || errors.Is(err, ErrRetryable) {
			t.Errorf("a mail that may have been sent gives %v", err)
		}
	}
}
