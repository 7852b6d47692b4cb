// Operator actions and faults that are applied while the clients run. Most operations toggle a state, so that they overlap.

package model

import (
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

// A round runs each operation once, in random order. A new feature adds its operation here, and its clients to startClients.
var operations = []func(*scenario){
	(*scenario).killNode,
	(*scenario).stopNode,
	(*scenario).killRegion,
	(*scenario).addPartitions,
	(*scenario).trim,
	(*scenario).toggleQuota,
	(*scenario).pauseReaders,
	(*scenario).pauseReaders,
	(*scenario).backUpAndRestore,
}

// Additional operations for a home stream or an ordered stream.
var homeOperations = []func(*scenario){(*scenario).moveHome}

func pick[T any](s *scenario, from []T) T { return from[s.random.IntN(len(from))] }

// liveRegion picks a region with a majority of its nodes.
func (s *scenario) liveRegion() *region {
	return pick(s, slices.DeleteFunc(slices.Clone(s.Regions), func(r *region) bool { return r == s.deadRegion }))
}

func (s *scenario) heal() {
	s.startStopped()
	s.deadRegion = nil
}

// ensureCatalogQuorum restarts a dead region if the others have no majority without it.
func (s *scenario) ensureCatalogQuorum() {
	if len(s.Regions) == 2 {
		s.ensureAllRegions()
	}
}

func (s *scenario) ensureAllRegions() {
	if s.deadRegion != nil {
		s.log("restart region %s", s.deadRegion.Name)
		s.heal()
	}
}

func (s *scenario) killNode() { s.signalNode(syscall.SIGKILL) }
func (s *scenario) stopNode() { s.signalNode(syscall.SIGTERM) }

func (s *scenario) signalNode(signal syscall.Signal) {
	s.heal()
	r := pick(s, s.Regions)
	n := pick(s, r.Nodes)
	s.log("node %s is %v", n.Name, signal)
	s.stop(n, signal)
	if len(r.Nodes) == 1 {
		s.deadRegion = r
	}
}

func (s *scenario) killRegion() {
	s.heal()
	s.deadRegion = pick(s, s.Regions)
	s.log("kill region %s", s.deadRegion.Name)
	for _, n := range s.deadRegion.Nodes {
		s.stop(n, syscall.SIGKILL)
	}
}

// A home stream has only planned moves, because a forced one can duplicate events and split transactions. An ordered stream's home moves
// in either way, even while its region is down.
func (s *scenario) moveHome() {
	args := []string{"stream", "move", stream}
	if s.model.kind == homeStream {
		s.ensureAllRegions()
	} else if s.random.IntN(2) == 0 {
		args = append(args, "--force", "--yes")
	}
	to := pick(s, slices.DeleteFunc(slices.Clone(s.Regions), func(r *region) bool { return r == s.deadRegion || r == s.home.Load() }))
	s.log("move the home to %s", to.Name)
	s.run(to, append(args, "--to", to.Name)...)
	if s.model.kind == homeStream {
		s.home.Store(to)
	}
}

// allowsTransactions is false outside the home of a home stream.
func (s *scenario) allowsTransactions(r *region) bool {
	home := s.home.Load()
	return home == nil || home == r
}

// The stream starts with 2 partitions. Successive counts have no common divisor, are multiples, or share only a smaller divisor.
var nextPartitionCount = map[uint32]uint32{2: 3, 3: 6, 6: 8, 8: 10}

func (s *scenario) addPartitions() {
	s.ensureCatalogQuorum()
	partitions := max(nextPartitionCount[s.partitions.Load()], s.partitions.Load()+1)
	s.log("grow to %d partitions", partitions)
	s.run(s.liveRegion(), "stream", "update", stream, "--partitions", strconv.Itoa(int(partitions)), "--yes")
	s.partitions.Store(partitions)
}

func (s *scenario) trim() {
	s.ensureAllRegions()
	before := time.Now().Add(-500 * time.Millisecond).UTC().Truncate(time.Millisecond)
	s.log("trim")
	s.model.trimmedBefore = before.Add(time.Millisecond)
	s.run(s.liveRegion(), "stream", "trim", stream, "--before", before.Format(time.RFC3339Nano), "--yes")
}

// The quota is about half of what the publishers send.
func (s *scenario) toggleQuota() {
	s.ensureCatalogQuorum()
	s.hasQuota = !s.hasQuota
	ingress := "none"
	if s.hasQuota {
		ingress = "2KiB"
	}
	s.log("set the ingress quota to %s", ingress)
	s.run(s.liveRegion(), "quota", "set", "--tenant", "default", "--ingress", ingress)
}

// Paused readers build a backlog, which exposes bugs in partition increases, trims and failovers.
func (s *scenario) pauseReaders() {
	var paused []string
	for _, r := range s.readers {
		if s.random.IntN(2) == 0 {
			r.stop()
			paused = append(paused, r.name)
		} else {
			r.start()
		}
	}
	s.log("paused readers: %v", paused)
}

// A backup has every event that its region acknowledged before it began.
func (s *scenario) backUpAndRestore() {
	s.ensureAllRegions()
	if home := s.home.Load(); home != nil {
		s.restoreAndCheck(home, s.model.acknowledged())
		return
	}
	r := s.liveRegion()
	s.restoreAndCheck(r, slices.DeleteFunc(s.model.acknowledged(), func(e *event) bool { return e.lane.region != r.Name }))
}

// restoreAndCheck backs up a region, restores the backup as a new stream in any region, and returns that stream's name.
func (s *scenario) restoreAndCheck(from *region, expected []*event) string {
	if s.hasQuota {
		s.toggleQuota() // it would apply to the restore too
	}
	s.restores++
	name, backupDir, to := fmt.Sprint("restored-", s.restores), filepath.Join(s.dir, "backups-"+from.Name), s.liveRegion()
	s.log("back up %s, and restore it in %s as %s", from.Name, to.Name, name)
	s.run(from, "backup", "create", backupDir)
	s.run(to, "backup", "restore", backupDir, "--stream", stream, "--as", name)
	seen := s.readAll(to, name, false)
	// Offsets may differ in the new stream, so only the trim itself can excuse an event.
	expected = slices.DeleteFunc(slices.Clone(expected), s.model.mayBeTrimmed)
	s.check(name, s.model.checkOrder(seen, guarantees{exactlyOnce: true}))
	eventually(s.t, name+" is complete", func() error { return describeMissing(s.model.unreported(s.readAll(to, name, false), expected)) })
	return name
}

func (s *scenario) readAll(r *region, stream string, latestByKey bool) *observations {
	seen := &observations{}
	read := s.plainReader(s.clients[r], stream, meridian.ConsumerOptions{UntilCaughtUp: true, LatestByKey: latestByKey}, seen)
	eventually(s.t, stream+" is read", func() error { return read(s.t.Context()) })
	return seen
}
