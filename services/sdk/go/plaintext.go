package meridian

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"
	grpccredentials "google.golang.org/grpc/credentials"
)

// plaintextCredentials connects without encryption and detects ports that require TLS, which gRPC does not report.
type plaintextCredentials struct {
	grpccredentials.TransportCredentials
	// Called once for each connection.
	onDetect func(isTLS bool)
}

func (p plaintextCredentials) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, grpccredentials.AuthInfo, error) {
	conn, info, err := p.TransportCredentials.ClientHandshake(ctx, authority, conn)
	return &sniffingConn{Conn: conn, onDetect: p.onDetect}, info, err
}

func (p plaintextCredentials) Clone() grpccredentials.TransportCredentials {
	return plaintextCredentials{p.TransportCredentials.Clone(), p.onDetect}
}

var errTLSRequired = &Error{
	Reason:  ReasonUntrusted,
	Message: "the port requires TLS, but the client connected in plaintext",
	Advice:  "Use https:// in the endpoint.",
	Code:    codes.Unavailable,
}

type sniffingConn struct {
	net.Conn
	onDetect   func(isTLS bool)
	hasSniffed bool
}

func (f *sniffingConn) Read(into []byte) (int, error) {
	count, err := f.Conn.Read(into)
	if f.hasSniffed || count < 2 {
		return count, err
	}
	f.hasSniffed = true
	isTLS := wantsTLS(into[:count])
	f.onDetect(isTLS)
	if isTLS {
		return 0, errTLSRequired
	}
	return count, err
}

// wantsTLS recognises a TLS alert, and a node's reply to plaintext: an empty HTTP/2 SETTINGS frame, then GOAWAY with INADEQUATE_SECURITY.
func wantsTLS(first []byte) bool {
	const goAway, inadequateSecurity = 7, 12
	isAlert := first[0] == 21 && first[1] == 3
	return isAlert || len(first) > 25 && first[12] == goAway && first[25] == inadequateSecurity
}
