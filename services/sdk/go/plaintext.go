package meridian

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"
	grpccredentials "google.golang.org/grpc/credentials"
)

// plain is no encryption, and notices a port that wants it: gRPC does not tell what such a port says.
type plain struct {
	grpccredentials.TransportCredentials
	// Is told with each connection.
	hears func(isTLS bool)
}

func (p plain) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, grpccredentials.AuthInfo, error) {
	conn, info, err := p.TransportCredentials.ClientHandshake(ctx, authority, conn)
	return &firstWords{Conn: conn, hears: p.hears}, info, err
}

func (p plain) Clone() grpccredentials.TransportCredentials {
	return plain{p.TransportCredentials.Clone(), p.hears}
}

var errSpeaksTLS = &Error{
	Reason:  ReasonUntrusted,
	Message: "the port requires TLS, but the client connected in plaintext",
	Advice:  "Use https:// in the endpoint.",
	Code:    codes.Unavailable,
}

type firstWords struct {
	net.Conn
	hears    func(isTLS bool)
	areHeard bool
}

func (f *firstWords) Read(into []byte) (int, error) {
	count, err := f.Conn.Read(into)
	if f.areHeard || count < 2 {
		return count, err
	}
	f.areHeard = true
	isTLS := wantsTLS(into[:count])
	f.hears(isTLS)
	if isTLS {
		return 0, errSpeaksTLS
	}
	return count, err
}

// wantsTLS knows an alert of TLS, and what a node says: behind empty settings the GOAWAY of HTTP/2 for inadequate security.
func wantsTLS(first []byte) bool {
	const goAway, inadequateSecurity = 7, 12
	isAlert := first[0] == 21 && first[1] == 3
	return isAlert || len(first) > 25 && first[12] == goAway && first[25] == inadequateSecurity
}
