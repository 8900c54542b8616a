package process

// PID is the ID of the member's latest process.
func (m *Member) PID() int { return m.command.Process.Pid }
