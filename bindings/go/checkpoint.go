package ferrite

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
)

// A Checkpoint is the position of a watch. Store it as text, such as "462301749452701697@7412", and parse that to resume.
type Checkpoint struct {
	// TS is the timestamp up to which every change has been delivered.
	TS uint64
	// ClusterID makes another cluster reject the checkpoint. Any cluster accepts 0.
	ClusterID uint64
}

// ParseCheckpoint reads the text of a checkpoint, or a timestamp alone.
func ParseCheckpoint(text string) (Checkpoint, error) {
	digits, cluster, hasCluster := strings.Cut(text, "@")
	if !hasCluster {
		cluster = "0"
	}
	ts, invalidTS := strconv.ParseUint(digits, 10, 64)
	clusterID, invalidID := strconv.ParseUint(cluster, 10, 64)
	if cmp.Or(invalidTS, invalidID) != nil {
		return Checkpoint{}, newError(ErrRefused, "the checkpoint is malformed: expected the checkpoint of a watch, or a timestamp")
	}
	return Checkpoint{ts, clusterID}, nil
}

// String returns the text for [ParseCheckpoint].
func (c Checkpoint) String() string {
	if c.ClusterID == 0 {
		return strconv.FormatUint(c.TS, 10)
	}
	return fmt.Sprintf("%d@%d", c.TS, c.ClusterID)
}

// MarshalText implements [encoding.TextMarshaler].
func (c Checkpoint) MarshalText() ([]byte, error) {
	return []byte(c.String()), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (c *Checkpoint) UnmarshalText(text []byte) (err error) {
	*c, err = ParseCheckpoint(string(text))
	return err
}
