package ferrite

import "syscall"

// tcpNotSentLowat is TCP_NOTSENT_LOWAT, which package syscall lacks.
const tcpNotSentLowat = 25

const unsentBytesMax = 64 << 10

// limitUnsent keeps the kernel from accepting megabytes at once. An upload would seem to stand still while they leave.
func limitUnsent(_, _ string, socket syscall.RawConn) error {
	return socket.Control(func(descriptor uintptr) {
		// The connection also works without it.
		_ = syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_TCP, tcpNotSentLowat, unsentBytesMax)
	})
}
