// The S3 server of the backup tests: rclone with only `serve s3` and local files.
// Debian's rclone is too old to have that command, and the whole program takes minutes to compile.
package main

import (
	_ "github.com/rclone/rclone/backend/local"
	"github.com/rclone/rclone/cmd"
	_ "github.com/rclone/rclone/cmd/serve/s3"
)

func main() {
	cmd.Main()
}
