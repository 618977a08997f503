package leak

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
)

// mapping is a range of memory of a process (proc(5), smaps).
type mapping struct {
	from, to uint64 // addresses
	readable bool
	excluded bool   // core dumps do not contain the range: flag "dd", VM_DONTDUMP
	name     string // path of the mapped file, or a name in brackets
}

// mappings returns the memory ranges of a process.
func mappings(pid int) (list []mapping, err error) {
	file, err := os.Open(fmt.Sprintf("/proc/%d/smaps", pid))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	lines := bufio.NewScanner(file)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		var m mapping
		var permissions string
		switch n, _ := fmt.Sscanf(lines.Text(), "%x-%x %s", &m.from, &m.to, &permissions); {
		case n == 3:
			m.readable = permissions[0] == 'r'
			if len(fields) > 5 {
				m.name = fields[5]
			}
			list = append(list, m)
		case len(list) > 0 && fields[0] == "VmFlags:":
			for _, flag := range fields[1:] {
				list[len(list)-1].excluded = list[len(list)-1].excluded || flag == "dd"
			}
		}
	}
	if err := lines.Err(); err != nil {
		return nil, err
	}
	if len(list) == 0 {
		return nil, fmt.Errorf("process %d has ended", pid)
	}
	return list, nil
}

// searchMemory searches the memory of a paused process. It adds findings in memory that a core dump
// contains to dump, and all others to excluded.
func (s *searcher) searchMemory(dump, excluded *searchResult, source string, pid int) error {
	list, err := mappings(pid)
	if err != nil {
		return err
	}
	mem, err := os.Open(fmt.Sprintf("/proc/%d/mem", pid))
	if err != nil {
		return fmt.Errorf("%w: to search the memory of a node, run this test as root or with CAP_SYS_PTRACE", err)
	}
	defer mem.Close()
	for _, m := range list {
		if !m.readable || m.name == "[vvar]" || m.name == "[vvar_vclock]" || m.name == "[vsyscall]" {
			continue
		}
		p := dump
		if m.excluded {
			p = excluded
		}
		r := &memoryReader{mem: mem, at: int64(m.from), end: int64(m.to), file: strings.HasPrefix(m.name, "/")}
		if err := s.searchReader(p, fmt.Sprintf("%s, %x-%x %s", source, m.from, m.to, m.name), r); err != nil {
			return err
		}
	}
	return nil
}

// memoryReader reads a range of memory of a process. A range that maps a file can be longer than
// the file. Then the reader ends where the file ends.
type memoryReader struct {
	mem     *os.File // /proc/PID/mem
	at, end int64    // address of the next byte, and of the end
	file    bool     // the range maps a file
}

func (p *memoryReader) Read(b []byte) (int, error) {
	if p.at >= p.end {
		return 0, io.EOF
	}
	n, err := p.mem.ReadAt(b[:min(int64(len(b)), p.end-p.at)], p.at)
	p.at += int64(n)
	if n > 0 {
		return n, nil
	}
	if p.file && errors.Is(err, syscall.EIO) {
		return 0, io.EOF
	}
	return 0, err
}
