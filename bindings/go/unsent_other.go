//go:build !linux

package ferrite

import "syscall"

var limitUnsent func(_, _ string, socket syscall.RawConn) error
