// A node of hashicorp/raft on BoltDB, with the library's defaults, for hashicorp.py.
//
// Its state is a map. A client sends lines of "NUMBER VALUE", and gets "NUMBER" once the value is
// applied, or "NUMBER REASON" if that failed. The line "status" is answered with a JSON object.
package main

import (
	"bufio"
	"bytes"
	"encoding/gob"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb"
)

const timeout = 10 * time.Second

// store keeps each value under its log index. The library calls its methods from one goroutine.
type store struct {
	values map[uint64][]byte
	count  atomic.Uint64
}

func (s *store) Apply(entry *raft.Log) any {
	s.values[entry.Index] = entry.Data
	s.count.Add(1)
	return nil
}

func (s *store) Snapshot() (raft.FSMSnapshot, error) {
	copied := make(snapshot, len(s.values))
	for index, value := range s.values {
		copied[index] = value
	}
	return copied, nil
}

func (s *store) Restore(source io.ReadCloser) error {
	s.values = nil
	err := gob.NewDecoder(source).Decode(&s.values)
	s.count.Store(uint64(len(s.values)))
	return err
}

type snapshot map[uint64][]byte

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := gob.NewEncoder(sink).Encode(s); err != nil {
		sink.Cancel()
		return err
	}
	return sink.Close()
}

func (snapshot) Release() {}

// serve gives each write a goroutine, because the library batches only concurrent calls of Apply.
func serve(client net.Conn, node *raft.Raft, state *store) {
	answers := make(chan string, 4096)
	go answer(client, answers)
	for lines := bufio.NewReaderSize(client, 64<<10); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			return
		}
		number, value, isWrite := bytes.Cut(line[:len(line)-1], []byte(" "))
		if !isWrite {
			leads := node.State() == raft.Leader
			const status = `{"is_leader": %t, "is_ready": true, "applied": %d}`
			answers <- fmt.Sprintf(status, leads, state.count.Load())
			continue
		}
		go func() {
			if err := node.Apply(value, timeout).Error(); err != nil {
				answers <- fmt.Sprintf("%s %v", number, err)
			} else {
				answers <- string(number)
			}
		}()
	}
}

// answer sends all answers that are ready in one write.
func answer(client net.Conn, answers chan string) {
	buffered := bufio.NewWriterSize(client, 64<<10)
	for line := range answers {
		buffered.WriteString(line + "\n")
		if len(answers) == 0 {
			buffered.Flush()
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	own := flag.String("own", "", "this node's Raft address")
	others := flag.String("others", "", "the other nodes' Raft addresses, separated by commas")
	port := flag.String("port", "", "the loopback port for clients")
	directory := flag.String("directory", "", "the data directory")
	flag.Parse()

	config := raft.DefaultConfig()
	config.LocalID, config.LogLevel = raft.ServerID(*own), "WARN"
	snapshots := must(raft.NewFileSnapshotStore(*directory, 2, os.Stderr))
	bolt := must(raftboltdb.NewBoltStore(filepath.Join(*directory, "raft.db")))
	transport := must(raft.NewTCPTransport(*own, nil, 3, timeout, os.Stderr))
	state := &store{values: map[uint64][]byte{}}
	node := must(raft.NewRaft(config, state, bolt, bolt, snapshots, transport))

	var members raft.Configuration
	addresses := append(strings.Split(*others, ","), *own)
	sort.Strings(addresses) // Every node must write the same first entry.
	for _, address := range addresses {
		member := raft.Server{ID: raft.ServerID(address), Address: raft.ServerAddress(address)}
		members.Servers = append(members.Servers, member)
	}
	if err := node.BootstrapCluster(members).Error(); err != nil {
		log.Fatal(err)
	}
	for listener := must(net.Listen("tcp", "127.0.0.1:"+*port)); ; {
		go serve(must(listener.Accept()), node, state)
	}
}
